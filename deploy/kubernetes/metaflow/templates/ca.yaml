{{- if and (include "metaflow.caSecret" .) (not .Values.tls.caSecret) }}
{{- /* Tools that only render charts need that setting, and would replace the CA at every sync. */}}
{{- if .Values.auth.existingSecret }}
{{- fail "auth.existingSecret needs tls.caSecret (see docs/kubernetes.md), or tls.insecure=true" }}
{{- end }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace (include "metaflow.caSecret" .)).data }}
{{- if not $data }}
{{- $ca := genCAWithKey (print "MetaFlow authority " (randAlphaNum 12)) 3653 (genPrivateKey "ecdsa") }}
{{- $agent := genSignedCertWithKey "agent" nil nil 3653 $ca (genPrivateKey "ecdsa") }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "ca.key" (include "metaflow.pkcs8" $ca.Key | b64enc) }}
{{- $_ := set (set $data "agent.crt" (b64enc $agent.Cert)) "agent.key" (b64enc $agent.Key) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "metaflow.caSecret" . }}
  annotations:
    # Senders outside the release trust this CA.
    helm.sh/resource-policy: keep
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
