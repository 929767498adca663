/** The data source's settings. Grafana's proxy reads these standard keys, and keeps the secrets. */

import type { DataSourceJsonData, DataSourcePluginOptionsEditorProps } from "@grafana/data";
import { Field, Input, SecretInput, SecretTextArea } from "@grafana/ui";

type Secret = "httpHeaderValue1" | "tlsCACert";
type Secrets = Partial<Record<Secret, string>>;

const BEARER = "Bearer ";

export function ConfigEditor(props: DataSourcePluginOptionsEditorProps<DataSourceJsonData, Secrets>) {
  const { options, onOptionsChange } = props;
  const set = (key: Secret, value: string, jsonData: object) =>
    onOptionsChange({
      ...options,
      jsonData: { ...options.jsonData, ...jsonData },
      secureJsonData: { ...options.secureJsonData, [key]: value },
      secureJsonFields: { ...options.secureJsonFields, [key]: false },
    });
  const setToken = (token: string) =>
    set("httpHeaderValue1", token && BEARER + token, {
      httpHeaderName1: token ? "Authorization" : undefined,
    });
  const setCertificate = (pem: string) => set("tlsCACert", pem, { tlsAuthWithCACert: Boolean(pem) });
  return (
    <>
      <Field label="URL" description="The HTTP address of a node, as the Grafana server reaches it">
        <Input
          id="metaflow-url"
          width={60}
          placeholder="http://127.0.0.1:20416"
          value={options.url}
          onChange={(event) =>
            onOptionsChange({ ...options, url: event.currentTarget.value, access: "proxy" })
          }
        />
      </Field>
      <Field label="Token" description="A token with the read scope, if the node requires one">
        <SecretInput
          id="metaflow-token"
          width={60}
          isConfigured={Boolean(options.secureJsonFields.httpHeaderValue1)}
          value={options.secureJsonData?.httpHeaderValue1?.slice(BEARER.length) ?? ""}
          onChange={(event) => setToken(event.currentTarget.value.trim())}
          onReset={() => setToken("")}
        />
      </Field>
      <Field label="CA certificate" description="In PEM format, if the node uses HTTPS with a private CA">
        <SecretTextArea
          id="metaflow-ca"
          cols={64}
          rows={4}
          isConfigured={Boolean(options.secureJsonFields.tlsCACert)}
          value={options.secureJsonData?.tlsCACert ?? ""}
          onChange={(event) => setCertificate(event.currentTarget.value)}
          onReset={() => setCertificate("")}
        />
      </Field>
    </>
  );
}
