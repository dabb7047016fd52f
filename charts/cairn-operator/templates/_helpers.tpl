{{/* Name of the objects. Short enough that what is put behind it stays a label of DNS. */}}
{{- define "cairn-operator.fullname" -}}
{{- $name := .Values.nameOverride | default .Chart.Name -}}
{{- if .Values.fullnameOverride -}}
{{- $name = .Values.fullnameOverride -}}
{{- else if not (contains $name .Release.Name) -}}
{{- $name = printf "%s-%s" .Release.Name $name -}}
{{- else -}}
{{- $name = .Release.Name -}}
{{- end -}}
{{- $name | trunc 40 | trimSuffix "-" -}}
{{- end -}}

{{/* What is cluster-wide has the namespace in its name, so that it is this release's alone. */}}
{{- define "cairn-operator.clusterwide" -}}
{{- printf "%s:%s" .Release.Namespace (include "cairn-operator.fullname" .) -}}
{{- end -}}

{{/* Roles may have a colon in their names, policies may not. A namespace's name has no dot. */}}
{{- define "cairn-operator.deletionProtection" -}}
{{- printf "%s.%s-deletion" .Release.Namespace (include "cairn-operator.fullname" .) -}}
{{- end -}}

{{- define "cairn-operator.serviceAccount" -}}
{{- if .Values.serviceAccount.create -}}
{{- .Values.serviceAccount.name | default (include "cairn-operator.fullname" .) -}}
{{- else -}}
{{- required "serviceAccount.name: name the account, as serviceAccount.create is false" .Values.serviceAccount.name -}}
{{- end -}}
{{- end -}}

{{- define "cairn-operator.selector" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: operator
{{- end -}}

{{/* The chart's own labels win over the user's. */}}
{{- define "cairn-operator.labels" -}}
{{- $chart := printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimSuffix "-" -}}
{{- $own := dict
  "helm.sh/chart" $chart
  "app.kubernetes.io/name" (.Values.nameOverride | default .Chart.Name)
  "app.kubernetes.io/instance" .Release.Name
  "app.kubernetes.io/version" .Chart.AppVersion
  "app.kubernetes.io/managed-by" .Release.Service
  "app.kubernetes.io/part-of" "cairn" -}}
{{- toYaml (merge $own .Values.commonLabels) -}}
{{- end -}}

{{- define "cairn-operator.podLabels" -}}
{{- $own := merge (include "cairn-operator.selector" . | fromYaml) (include "cairn-operator.labels" . | fromYaml) -}}
{{- toYaml (merge $own .Values.podLabels) -}}
{{- end -}}

{{/* Not by `default`, to which 0 is empty. */}}
{{- define "cairn-operator.replicas" -}}
{{- ternary .Values.replicas .Values.replicaCount (kindIs "invalid" .Values.replicaCount) -}}
{{- end -}}

{{/* Own and global pull secrets as a YAML list; empty without any. Takes the root and the own ones. Global ones may be plain names. */}}
{{- define "cairn-operator.pullSecrets" -}}
{{- $secrets := last . | default list -}}
{{- range ((first .).Values.global).imagePullSecrets -}}
{{- $secrets = append $secrets (ternary (dict "name" .) . (kindIs "string" .)) -}}
{{- end -}}
{{- with $secrets }}{{ toYaml (uniq .) }}{{ end -}}
{{- end -}}

{{/* Registry and repository of an image. Takes the root and the image's values. */}}
{{- define "cairn-operator.repository" -}}
{{- $image := last . -}}
{{- with $image.registry | default ((first .).Values.global).imageRegistry }}{{ trimSuffix "/" . }}/{{ end -}}
{{- $image.repository -}}
{{- end -}}

{{- define "cairn-operator.image" -}}
{{- $repository := include "cairn-operator.repository" (list . .Values.image) -}}
{{- if .Values.image.digest -}}
{{- printf "%s@%s" $repository .Values.image.digest -}}
{{- else -}}
{{- printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion) -}}
{{- end -}}
{{- end -}}

{{/* The defaults meet the pod security standard `restricted`. Each field of the user's replaces the chart's. */}}
{{- define "cairn-operator.podSecurity" -}}
{{- $context := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- range $field, $id := pick .Values "runAsUser" "runAsGroup" }}{{ if $id }}{{ $_ := set $context $field (int64 $id) }}{{ end }}{{ end -}}
{{- range $field, $value := .Values.podSecurityContext }}{{ $_ := set $context $field $value }}{{ end -}}
{{- toYaml $context -}}
{{- end -}}

{{- define "cairn-operator.containerSecurity" -}}
{{- $context := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) -}}
{{- range $field, $value := .Values.securityContext }}{{ $_ := set $context $field $value }}{{ end -}}
{{- toYaml $context -}}
{{- end -}}

{{/* Where the test makes its cluster: the operator must run those there. */}}
{{- define "cairn-operator.testNamespace" -}}
{{- first .Values.watchNamespaces | default .Release.Namespace -}}
{{- end -}}

{{/* An EtcdCluster's name has at most 42 characters and starts with a letter. */}}
{{- define "cairn-operator.testCluster" -}}
{{- $name := include "cairn-operator.fullname" . | trunc 34 | trimSuffix "-" -}}
{{- if not (regexMatch "^[a-z]" $name) }}{{ $name = printf "t-%s" $name }}{{ end -}}
{{- printf "%s-test" $name -}}
{{- end -}}
