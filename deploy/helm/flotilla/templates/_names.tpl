{{/* The StatefulSet and the Service. Kubernetes adds 11 characters to it in a label of 63. */}}
{{- define "flotilla.name" -}}
{{- $name := .Release.Name }}
{{- if not (contains "flotilla" $name) }}{{ $name = printf "%s-flotilla" $name }}{{ end }}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" $name) }}
{{- fail (printf "invalid name %q: expected a letter, and up to 51 letters, digits or '-'" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{/* The name that leads to a ready pod. */}}
{{- define "flotilla.host" -}}
{{ include "flotilla.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Each pod has a name in this domain. */}}
{{- define "flotilla.podDomain" -}}
{{ include "flotilla.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* All names of the Service, with commas. */}}
{{- define "flotilla.hostNames" -}}
{{- $name := include "flotilla.name" . }}
{{- $qualified := printf "%s.%s" $name .Release.Namespace }}
{{- $own := list $name $qualified (printf "%s.svc" $qualified) (include "flotilla.host" .) }}
{{- concat $own .Values.hostNames | join "," }}
{{- end }}

{{/* The name of each pod in `format`, with commas. `root` is the chart's context. */}}
{{- define "flotilla.podAddresses" -}}
{{- $name := include "flotilla.name" .root }}
{{- $domain := include "flotilla.podDomain" .root }}
{{- $addresses := list }}
{{- range until (int .root.Values.size) }}
{{- $addresses = append $addresses (printf $.format (printf "%s-%d.%s" $name . $domain)) }}
{{- end }}
{{- join "," $addresses }}
{{- end }}

{{- define "flotilla.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end }}

{{- define "flotilla.authSecret" -}}
{{ .Values.auth.existingSecret | default (printf "%s-auth" (include "flotilla.name" .)) }}
{{- end }}

{{- define "flotilla.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (printf "%s-tls" (include "flotilla.name" .)) }}
{{- end }}

{{- define "flotilla.instance" -}}
app.kubernetes.io/name: flotilla
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "flotilla.labels" -}}
{{ include "flotilla.instance" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "flotilla.nodeLabels" -}}
{{ include "flotilla.instance" . }}
app.kubernetes.io/component: node
{{- end }}
