{{- $standby := .Values.standby | default dict }}
{{- if or $standby.s3Url $standby.existingClaim }}
{{- $args := list "restore" "--follow" ($standby.s3Url | default "/backups/archive") }}
{{- with $standby.delay }}{{ $args = append $args (printf "--delay=%s" .) }}{{ end }}
# It completes with the promotion. A Job cannot change, so each revision has its own.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "flotilla.name" . | trunc 48 | trimSuffix "-" }}-standby-{{ .Release.Revision }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
spec:
  backoffLimit: 1000000
  {{- include "flotilla.archivePod" (dict "root" . "name" "standby" "args" $args "restartPolicy" "OnFailure") }}
{{- end }}
