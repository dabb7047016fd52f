# The minimum: RBAC, CRDs and the service account are managed outside of the chart.
crds:
  enabled: false
rbac:
  create: false
serviceAccount:
  create: false
  name: given
metrics:
  service:
    enabled: false
test:
  enabled: false
deletionProtection: false
