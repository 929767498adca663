{{- $policy := .Values.networkPolicy }}
{{- if and $policy.enabled (int .Values.node.replicas) }}
{{- $labels := include "metaflow.labels" (list . "node") }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
spec:
  podSelector:
    matchLabels: {{ $labels }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 20035}, {port: 20037, protocol: UDP}]
      from:
        - podSelector: {matchLabels: {{ $labels }}}
        {{- range $policy.peers }}
        - {{ toJson . }}
        {{- end }}
    - ports: [{port: 20035}]
      {{- with $policy.agentCIDRs }}
      from:
        {{- range . }}
        - ipBlock: {cidr: {{ quote . }}}
        {{- end }}
      {{- end }}
    {{- with $policy.clients }}
    - ports: [{port: 20035}, {port: 20416}]
      from: {{ toJson . }}
    {{- end }}
{{- end }}
{{- if and $policy.enabled (int .Values.store.replicas) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-store
spec:
  podSelector:
    matchLabels: {{ include "metaflow.labels" (list . "store") }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 8443}]
      from:
        - podSelector: {matchLabels: {{ include "metaflow.labels" (list . "node") }}}
        - podSelector: {matchLabels: {{ include "metaflow.labels" (list . "store") }}}
        {{- range $policy.peers }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
