{{- if .Values.crds.enabled }}
{{- range $path, $content := .Files.Glob "files/crds/*.yaml" }}
{{- $crd := $content | toString | fromYaml }}
{{- $annotations := $crd.metadata.annotations | default dict }}
{{- if $.Values.crds.keep }}
{{- $_ := set $annotations "helm.sh/resource-policy" "keep" }}
{{- else }}
{{- $annotations = pick $annotations "cairn.dev/schema" }}
{{- end }}
{{- if and (not $.Values.deletionProtection) (eq $crd.spec.names.kind "EtcdCluster") }}
{{- /* Without the policies the field would protect nothing. An object that has it already can still be changed. */}}
{{- $field := (first $crd.spec.versions).schema.openAPIV3Schema.properties.spec.properties.deletionProtection }}
{{- $rule := dict "rule" "!self" "message" "the operator's chart is installed with deletionProtection: false" }}
{{- $_ := set $field "x-kubernetes-validations" (list $rule) }}
{{- end }}
{{- $_ := set $crd.metadata "annotations" $annotations }}
{{- $_ := set $crd.metadata "labels" (include "cairn-operator.labels" $ | fromYaml) }}
---
{{ toYaml $crd }}
{{- end }}
{{- end }}
