{{/* The cluster's name. Cut silently it would be another one's, so a long one is refused. */}}
{{- define "cairn-cluster.name" -}}
{{- $name := .Values.name | default .Release.Name -}}
{{- if gt (len $name) 42 -}}
{{- fail (printf "name %q has %d characters, an EtcdCluster's has at most 42: set a shorter `name`" $name (len $name)) -}}
{{- end -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]*[a-z0-9])?$" $name) -}}
{{- fail (printf "name %q: an EtcdCluster's name starts with a letter and holds only a-z, 0-9 and '-': set another `name`" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* The chart's own labels win over the user's. */}}
{{- define "cairn-cluster.labels" -}}
{{- $chart := printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimSuffix "-" -}}
{{- $own := dict
  "helm.sh/chart" $chart
  "app.kubernetes.io/name" .Chart.Name
  "app.kubernetes.io/instance" .Release.Name
  "app.kubernetes.io/managed-by" .Release.Service
  "app.kubernetes.io/part-of" "cairn" -}}
{{- toYaml (merge $own .Values.labels) -}}
{{- end -}}

{{/* Not empty when clients come by TLS. Where the spec does not say, one that is there is what it was made, and a new one has TLS. */}}
{{- define "cairn-cluster.secure" -}}
{{- $there := lookup "cairn.dev/v1alpha1" "EtcdCluster" .Release.Namespace (include "cairn-cluster.name" .) -}}
{{- $kept := true -}}
{{- with $there.status -}}
{{- $kept = dig "tls" "enabled" false . -}}
{{- end -}}
{{- if dig "tls" "enabled" $kept .Values.spec -}}true{{- end -}}
{{- end -}}

{{/* The Secret with the CAs that a client trusts, and the one with its certificate: those that the spec names, or the cluster's own. */}}
{{- define "cairn-cluster.trusted" -}}
{{- $own := printf "%s-client-tls" (include "cairn-cluster.name" .) -}}
{{- dig "tls" "client" "trustedCASecretRef" "name" (dig "tls" "client" "secretRef" "trustedCA" $own .Values.spec) .Values.spec -}}
{{- end -}}

{{- define "cairn-cluster.shown" -}}
{{- $own := printf "%s-client-tls" (include "cairn-cluster.name" .) -}}
{{- dig "tls" "client" "operatorClientSecretRef" "name" (dig "tls" "client" "secretRef" "operatorClient" $own .Values.spec) .Values.spec -}}
{{- end -}}

{{/* Own and global pull secrets as a YAML list; empty without any. Takes the root and the own ones. Global ones may be plain names. */}}
{{- define "cairn-cluster.pullSecrets" -}}
{{- $secrets := last . | default list -}}
{{- range ((first .).Values.global).imagePullSecrets -}}
{{- $secrets = append $secrets (ternary (dict "name" .) . (kindIs "string" .)) -}}
{{- end -}}
{{- with $secrets }}{{ toYaml (uniq .) }}{{ end -}}
{{- end -}}

{{- define "cairn-cluster.testImage" -}}
{{- $image := .Values.test.image -}}
{{- $repository := $image.repository -}}
{{- with $image.registry | default (.Values.global).imageRegistry -}}
{{- $repository = printf "%s/%s" (trimSuffix "/" .) $repository -}}
{{- end -}}
{{- if $image.digest -}}
{{- printf "%s@%s" $repository $image.digest -}}
{{- else -}}
{{- printf "%s:%s" $repository ($image.tag | default .Chart.AppVersion) -}}
{{- end -}}
{{- end -}}
