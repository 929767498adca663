{{- if not .Values.auth.existingSecret }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace .Release.Name).data | default dict }}
{{- $keys := dict }}
{{- range $key := list "admin-token" "agent-token" "cluster-secret" "password" "query-password" }}
{{- $prefix := hasSuffix "-token" $key | ternary "mf_" "" }}
{{- $_ := set $keys $key (get $old $key | b64dec | default (print $prefix (randBytes 32 | sha256sum))) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  annotations:
    # Volumes outlive the release, and agent IDs in them depend on the cluster secret.
    helm.sh/resource-policy: keep
stringData:
  {{- toYaml $keys | nindent 2 }}
  tokens.toml: |
    [[token]]
    name = "admin"
    scopes = ["admin"]
    sha256 = "{{ get $keys "admin-token" | sha256sum }}"

    [[token]]
    name = "agents"
    scopes = ["agent"]
    sha256 = "{{ get $keys "agent-token" | sha256sum }}"
{{- end }}
