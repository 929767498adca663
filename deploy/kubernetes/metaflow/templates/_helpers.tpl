{{/* The labels that select a component's pods. Takes (list $ COMPONENT). */}}
{{- define "metaflow.labels" -}}
{{- $release := (first .).Release.Name -}}
{app.kubernetes.io/name: metaflow-{{ last . }}, app.kubernetes.io/instance: {{ quote $release }}}
{{- end }}

{{/* The image fields of a container. Takes (list $ COMPONENT). */}}
{{- define "metaflow.image" -}}
{{- $image := (first .).Values.image -}}
{{- $registry := required "set image.registry to where you pushed the images" $image.registry -}}
{{- $tag := (get (first .).Values (last .)).tag | default (first .).Chart.AppVersion -}}
image: {{ $registry }}/metaflow-{{ eq (last .) "agent" | ternary "agent" "node" }}:{{ $tag }}
imagePullPolicy: {{ $image.pullPolicy }}
{{- end }}

{{- define "metaflow.secret" -}}
{{ .Values.auth.existingSecret | default .Release.Name }}
{{- end }}

{{/* The Secret with the CA. Empty without TLS. */}}
{{- define "metaflow.caSecret" -}}
{{- $tls := .Values.tls -}}
{{- if and $tls.insecure $tls.caSecret }}{{ fail "set tls.caSecret or insecure, not both" }}{{ end -}}
{{- if not $tls.insecure }}{{ $tls.caSecret | default (print .Release.Name "-ca") }}{{ end -}}
{{- end }}

{{/*
Not empty if gRPC clients need a certificate instead of a token. The nodes of a cluster verify each other in
that way.
*/}}
{{- define "metaflow.hasClientCertificates" -}}
{{- $isCluster := or .Values.store.urls (int .Values.store.replicas) -}}
{{- if and (include "metaflow.caSecret" .) (or .Values.tls.caSecret $isCluster) }}true{{ end -}}
{{- end }}

{{/* Not empty if the chart's store servers use TLS. */}}
{{- define "metaflow.hasStoreTls" -}}
{{- if and (include "metaflow.caSecret" .) (not .Values.store.insecure) }}true{{ end -}}
{{- end }}

{{/*
Converts a P-256 key from SEC 1, which Helm generates, to PKCS #8, which a CA's key must be. Such keys have
one length, so the header is constant.
*/}}
{{- define "metaflow.pkcs8" -}}
{{- $key := regexReplaceAll "-----.*-----|\\s" . "" | b64dec -}}
{{- $encoded := print (b64dec "MIGTAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBHk=") $key | b64enc -}}
-----BEGIN PRIVATE KEY-----
{{ regexFindAll ".{1,64}" $encoded -1 | join "\n" }}
-----END PRIVATE KEY-----
{{ end }}

{{/* The domain of the store servers' pods. */}}
{{- define "metaflow.storeDomain" -}}
{{ .Release.Name }}-stores.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The URLs of the store servers, as a JSON array. */}}
{{- define "metaflow.storeUrls" -}}
{{- $urls := .Values.store.urls -}}
{{- if and $urls (int .Values.store.replicas) }}{{ fail "set store.replicas or urls, not both" }}{{ end -}}
{{- $scheme := include "metaflow.hasStoreTls" . | empty | ternary "http" "https" -}}
{{- $domain := include "metaflow.storeDomain" . -}}
{{- range until (int .Values.store.replicas) -}}
  {{- $urls = append $urls (printf "%s://%s-store-%d.%s:8443" $scheme $.Release.Name . $domain) -}}
{{- end -}}
{{- toJson $urls -}}
{{- end }}

{{/* The volume with the store's passwords. */}}
{{- define "metaflow.storeSecret" -}}
- name: store
  secret:
    defaultMode: 0440
    {{- if .Values.store.urls }}
    secretName: {{ required "store.urls requires store.secret" .Values.store.secret }}
    {{- else }}
    secretName: {{ .Values.store.secret | default (include "metaflow.secret" .) }}
    items: [{key: password, path: password}, {key: query-password, path: query-password}]
    {{- end }}
{{- end }}

{{- define "metaflow.backups" -}}
{{- if and .Values.backups.s3 .Values.backups.claim }}{{ fail "set backups.s3 or claim, not both" }}{{ end -}}
{{- if .Values.backups.claim }}/var/backups/metaflow{{ else }}{{ .Values.backups.s3 }}{{ end -}}
{{- end }}

{{/* The start of the pod spec of a node or a store server. Takes (list $ COMPONENT). */}}
{{- define "metaflow.serverPod" -}}
{{- $values := get (first .).Values (last .) -}}
{{- with $values.podSpec }}
{{- toYaml . }}
{{- end }}
automountServiceAccountToken: false
# Their names would collide with the command line's variables.
enableServiceLinks: false
# Allows time to drain the WAL, or to close the tables.
terminationGracePeriodSeconds: 120
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
initContainers:
{{- if $values.persistence.hostPath }}
  # fsGroup does not apply to host paths.
  - name: chown
    {{- include "metaflow.image" . | nindent 4 }}
    command: [chown, "10001:10001", /data]
    env:
      - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    securityContext:
      runAsNonRoot: false
      runAsUser: 0
      readOnlyRootFilesystem: true
      allowPrivilegeEscalation: false
      capabilities: {drop: [ALL], add: [CHOWN]}
    volumeMounts:
      - {name: data, mountPath: /data, subPathExpr: $(POD_NAME)}
{{- end }}
{{- end }}

{{/* The last volume of a StatefulSet's pod, or its claim. Takes the component's persistence. */}}
{{- define "metaflow.dataVolume" -}}
  {{- if .hostPath }}
        - name: data
          hostPath: {path: {{ quote .hostPath }}, type: DirectoryOrCreate}
  {{- else }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ .size }}}}
  {{- end }}
{{- end }}

{{/* The names under which nodes are reached, separated by commas. */}}
{{- define "metaflow.hosts" -}}
{{- $name := printf "%s.%s" .Release.Name .Release.Namespace -}}
{{- $names := list .Release.Name $name (print $name ".svc") (print $name ".svc.cluster.local") -}}
{{ concat $names .Values.tls.hosts | join "," }}
{{- end }}

{{/* A map as a TOML document. Helm's toToml would write every integer from a values file as a float. */}}
{{- define "metaflow.toml" -}}
{{- range $key, $value := . }}
{{ $key }} = {{ include "metaflow.tomlValue" (list $value) }}
{{- end }}
{{- end }}

{{- define "metaflow.tomlValue" -}}
{{- $value := first . -}}
{{- $items := list -}}
{{- if kindIs "map" $value -}}
  {{- range $key, $item := $value -}}
    {{- $text := include "metaflow.tomlValue" (list $item) -}}
    {{- $items = append $items (printf "%s = %s" (toJson $key) $text) -}}
  {{- end -}}
  {{- printf "{ %s }" (join ", " $items) -}}
{{- else if kindIs "slice" $value -}}
  {{- range $value -}}
    {{- $items = append $items (include "metaflow.tomlValue" (list .)) -}}
  {{- end -}}
  {{- printf "[%s]" (join ", " $items) -}}
{{- else -}}
  {{- toJson $value -}}
{{- end -}}
{{- end }}
