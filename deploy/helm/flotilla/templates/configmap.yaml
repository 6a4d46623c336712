# The list is not in the pod template, so a new size restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "flotilla.name" . }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
data:
  join: {{ include "flotilla.podAddresses" (dict "root" . "format" "https://%s:7070") }}
