{{- if .Values.metrics.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "flotilla.name" . }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
    {{- with .Values.metrics.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # The alert rules expect the job "flotilla".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "flotilla.nodeLabels" . | nindent 6 }}
  endpoints:
    - port: api
      scheme: {{ include "flotilla.scheme" . }}
      interval: {{ .Values.metrics.serviceMonitor.interval }}
      authorization:
        credentials: {name: {{ include "flotilla.authSecret" . }}, key: metrics-token}
      {{- if .Values.tls.enabled }}
      tlsConfig:
        serverName: {{ include "flotilla.host" . }}
        ca:
          secret: {name: {{ include "flotilla.tlsSecret" . }}, key: ca.crt}
      {{- end }}
{{- end }}
