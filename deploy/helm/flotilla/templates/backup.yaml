{{- $backup := .Values.backup }}
{{- if or $backup.s3Url $backup.existingClaim }}
{{- $args := list "backup" "--follow" ($backup.s3Url | default "/backups/archive") "--spool-dir=/var/spool/flotilla" }}
{{- with $backup.keep }}
{{- $hasUnits := regexMatch "^([0-9]+w)?([0-9]+d)?([0-9]+h)?([0-9]+m)?([0-9]+s)?([0-9]+ms)?$" . }}
{{- if not (and $hasUnits (regexMatch "[1-9]" .)) }}
{{- fail (printf "invalid backup.keep %q: expected a number above 0 with its unit, such as 14d" .) }}
{{- end }}
{{- $args = append $args (printf "--keep=%s" .) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "flotilla.name" . }}-backup
  labels: {{- include "flotilla.labels" . | nindent 4 }}
spec:
  # An archive has one writer.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "flotilla.instance" . | nindent 6 }}
      app.kubernetes.io/component: backup
  {{- include "flotilla.archivePod" (dict "root" . "name" "backup" "args" $args "restartPolicy" "Always") }}
{{- end }}
