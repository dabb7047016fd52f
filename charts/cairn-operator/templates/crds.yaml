{{- if .Values.crds.enabled }}
{{- range $path, $content := .Files.Glob "files/crds/*.yaml" }}
{{- $crd := $content | toString | fromYaml }}
{{- $annotations := $crd.metadata.annotations | default dict }}
{{- if $.Values.crds.keep }}
{{- $_ := set $annotations "helm.sh/resource-policy" "keep" }}
{{- else }}
{{- $annotations = pick $annotations "cairn.dev/schema" }}
{{- end }}
{{- $_ := set $crd.metadata "annotations" $annotations }}
{{- $_ := set $crd.metadata "labels" (include "cairn-operator.labels" $ | fromYaml) }}
---
{{ toYaml $crd }}
{{- end }}
{{- end }}
