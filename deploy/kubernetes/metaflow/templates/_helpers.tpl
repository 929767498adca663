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
image: {{ $registry }}/metaflow-{{ last . }}:{{ $tag }}
imagePullPolicy: {{ $image.pullPolicy }}
{{- end }}

{{- define "metaflow.secret" -}}
{{ .Values.auth.existingSecret | default .Release.Name }}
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
