{{/* Changes when an upgrade can restart the nodes. */}}
{{- define "flotilla.podChecksum" -}}
{{- $values := omit .Values "size" "allowShrink" "allowDegradedUpgrade" "disruptionBudget" }}
{{- $values = omit $values "metrics" "backup" "global" "enabled" "preferLeaders" }}
{{- $values = omit $values "databases" "appDatabases" }}
{{- list .Chart.Version .Chart.AppVersion $values | toJson | sha256sum }}
{{- end }}

{{/*
Refuses to start a rollout that would delete a pod that a majority needs. This also protects pods
without a working preStop hook. `live` is the stored StatefulSet, and `root` the chart's context.
*/}}
{{- define "flotilla.checkUpgrade" -}}
{{- $values := .root.Values }}
{{- $current := dig "spec" "replicas" 0 .live | int }}
{{- $ready := dig "status" "readyReplicas" 0 .live | int }}
{{- $staying := min $current $values.size }}
{{- $tolerated := div (sub (min $staying $values.replicasPerShard) 1) 2 }}
{{- $checksum := dig "metadata" "annotations" "checksum/pod-values" "" .live }}
{{- $changes := ne $checksum (include "flotilla.podChecksum" .root) }}
{{- $rolls := ne (dig "spec" "updateStrategy" "type" "" .live) "OnDelete" }}
{{- /* Without a majority, there is nothing to protect, and the upgrade may be the repair. */}}
{{- $isDegraded := and (gt $tolerated 0) (gt $ready $tolerated) (lt $ready $current) }}
{{- if and $changes $rolls $isDegraded (not $values.allowDegradedUpgrade) }}
{{- $down := list }}
{{- /* The last pod may be down: the controller replaces it first, and waits for it. */}}
{{- range until (sub $staying 1 | int) }}
{{- $name := printf "%s-%d" $.live.metadata.name . }}
{{- $isReady := false }}
{{- range lookup "v1" "Pod" $.root.Release.Namespace $name | dig "status" "conditions" list }}
{{- if and (eq .type "Ready") (eq .status "True") }}{{ $isReady = true }}{{ end }}
{{- end }}
{{- if not $isReady }}{{ $down = append $down $name }}{{ end }}
{{- end }}
{{- if ge (len $down) $tolerated }}
{{- $problem := printf "without %s, a restart would lose the majority" (join ", " $down) }}
{{- $advice := "wait until all pods are ready, or follow \"Upgrade while a pod is down\"" }}
{{- $override := "allowDegradedUpgrade=true skips this check" }}
{{- fail (printf "%s: %s in kubernetes.md; %s" $problem $advice $override) }}
{{- end }}
{{- end }}
{{- end }}

{{/*
The default of spread.machines. A running release keeps its rule, because its volumes may tie two
pods to one machine. The arguments are those of checkUpgrade.
*/}}
{{- define "flotilla.machineSpread" -}}
{{- /* The pods can outlive their StatefulSet. */}}
{{- $first := printf "%s-0" (include "flotilla.name" .root) }}
{{- $pod := dig "spec" "template" dict .live | default (lookup "v1" "Pod" .root.Release.Namespace $first) }}
{{- $rules := dig "spec" "affinity" "podAntiAffinity" dict $pod }}
{{- if and $pod (not (hasKey $rules "requiredDuringSchedulingIgnoredDuringExecution")) -}}
preferred
{{- else -}}
required
{{- end }}
{{- end }}
