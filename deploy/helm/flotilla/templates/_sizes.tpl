{{/* The `bytesMax` of a database as text. It fails for a size that the nodes would refuse. */}}
{{- define "flotilla.databaseLimit" }}
{{- $text := kindIs "string" .size | ternary .size (int64 .size | toString) }}
{{- if ne $text "none" }}
{{- $number := regexFind "[0-9.]+([eE][+]?[0-9]+)?" $text }}
{{- $unit := regexFind "[A-Za-z]*$" (trim $text) | lower | trimSuffix "b" }}
{{- $bytes := float64 $number }}
{{- if $unit }}
{{- $power := get (dict "k" 1 "m" 2 "g" 3 "t" 4 "p" 5) (substr 0 1 $unit) }}
{{- range until $power }}{{ $bytes = mulf $bytes (hasSuffix "i" $unit | ternary 1024 1000) }}{{ end }}
{{- end }}
{{- if or (lt $bytes 1048576.0) (gt $bytes 1125899906842624.0) }}
{{- fail (printf "invalid databases.%s.bytesMax %q: expected 1Mi to 1Pi, or none" .db $text) }}
{{- end }}
{{- end }}
{{- $text }}
{{- end }}
