# One member with TLS and no client certificates, whose settings are flags and whose port has another name.
apiVersion: v1
kind: Service
metadata: {name: etcd, namespace: prod}
spec:
  selector: {app: etcd}
  ports: [{port: 2379, targetPort: grpc}]
---
apiVersion: v1
kind: Service
metadata: {name: etcd-headless, namespace: prod}
spec:
  clusterIP: None
  selector: {app: etcd}
  ports: [{port: 2379}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: etcd, namespace: prod}
spec:
  serviceName: etcd-headless
  selector:
    matchLabels: {app: etcd}
  template:
    metadata:
      labels: {app: etcd}
    spec:
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, runAsUser: 1001, fsGroup: 1001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: etcd
          image: cairn.test/tools:with-etcd
          command:
            - /usr/local/bin/etcd
            - --data-dir=/data/etcd
            - --listen-client-urls=https://0.0.0.0:2379
            - --advertise-client-urls=https://etcd-0.etcd-headless.prod.svc:2379
            - --cert-file=/tls/tls.crt
            - --key-file=/tls/tls.key
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          ports: [{name: grpc, containerPort: 2379}]
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /tls}
      volumes: [{name: tls, secret: {secretName: etcd-server}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
