{{/* node.toml without node_id. The pod replaces the @VARIABLES@ when it starts. */}}
{{- define "metaflow.nodeSettings" -}}
{{- $store := .Values.store -}}
{{- $urls := include "metaflow.storeUrls" . | fromJsonArray -}}
{{- $isHttps := hasPrefix "https:" (first $urls | default "") -}}
insecure: {{ or (not (include "metaflow.caSecret" .)) (and (not (empty $urls)) (not $isHttps)) }}
grpc: {listen: "@POD_IP@:20035"}
http:
  # `kubectl port-forward` connects to the pod's loopback address.
  listen: "@ANY_IP@:20416"
  tokens_file: /etc/metaflow/secrets/tokens.toml
  allowed_hosts: {{ include "metaflow.hosts" . | splitList "," | toJson }}
{{- if include "metaflow.caSecret" . }}
tls:
  certificate: /tmp/tls/@POD_NAME@.crt
  key: /tmp/tls/@POD_NAME@.key
  {{- if include "metaflow.hasClientCertificates" . }}
  client_ca: /etc/metaflow/ca/ca.crt
  {{- end }}
{{- end }}
cluster:
  node_name: "@POD_NAME@"
{{- if $urls }}
  listen: "@POD_IP@:20037"
  secret_file: /etc/metaflow/secrets/cluster-secret
  {{- /* Seeds that do not exist yet are fine, and scaling then restarts no pod. */}}
  seeds:
  {{- range .Values.node.seeds }}
    - {{ quote . }}
  {{- else }}
    {{- range until 3 }}
    - {{ printf "%s-%d.%s-nodes:20037" $.Release.Name . $.Release.Name }}
    {{- end }}
  {{- end }}
store:
  mode: server
  urls: {{ toJson $urls }}
  user: {{ quote $store.user }}
  password_file: /etc/metaflow/store/password
  {{- if $isHttps }}
  ca: /etc/metaflow/{{ empty $store.urls | ternary "ca" "store" }}/ca.crt
  {{- end }}
  {{- with $store.queryUser }}
  query_user: {{ quote . }}
  query_password_file: /etc/metaflow/store/query-password
  {{- end }}
  {{- if $store.internalReplication }}
  internal_replication: true
  {{- end }}
{{- else if include "metaflow.backups" . }}
store: {mode: embedded, backups: {{ include "metaflow.backups" . | quote }}}
{{- end }}
{{- end }}

{{- define "metaflow.nodeConfig" -}}
{{- $settings := include "metaflow.nodeSettings" . | fromYaml -}}
{{- include "metaflow.toml" (mergeOverwrite $settings .Values.node.config) | trim -}}
{{- end }}

{{- define "metaflow.agentConfig" -}}
{{- $host := .Values.node.service.clusterIP | default (printf "%s.%s" .Release.Name .Release.Namespace) -}}
{{- if contains ":" $host }}{{ $host = printf "[%s]" $host }}{{ end -}}
{{- $settings := dict "servers" (.Values.agent.servers | default (list (print $host ":20035"))) -}}
{{- if include "metaflow.hasClientCertificates" . -}}
  {{- $tls := dict "certificate" "/etc/metaflow/secrets/agent.crt" "key" "/etc/metaflow/secrets/agent.key" -}}
  {{- $_ := set $settings "tls" (set $tls "ca" "/etc/metaflow/secrets/ca.crt") -}}
{{- else -}}
  {{- $_ := set $settings "token_file" "/etc/metaflow/secrets/agent-token" -}}
  {{- if .Values.tls.insecure -}}
    {{- $_ := set $settings "insecure" true -}}
  {{- else -}}
    {{- $_ := set $settings "tls" (dict "ca" "/etc/metaflow/secrets/ca.crt") -}}
  {{- end -}}
{{- end -}}
{{- include "metaflow.toml" (mergeOverwrite $settings .Values.agent.config) | trim -}}
{{- end }}
