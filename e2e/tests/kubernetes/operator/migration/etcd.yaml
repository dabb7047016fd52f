# An etcd in the shape that Bitnami's chart gives it: settings in variables, a password and JWTs without TLS, probes that
# check the health, and a hook that removes the member when its pod stops.
apiVersion: v1
kind: Service
metadata: {name: etcd-headless, namespace: prod}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: etcd, app.kubernetes.io/instance: app}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
---
apiVersion: v1
kind: Service
metadata: {name: etcd, namespace: prod}
spec:
  selector: {app.kubernetes.io/name: etcd, app.kubernetes.io/instance: app}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: etcd, namespace: prod}
spec:
  replicas: 3
  serviceName: etcd-headless
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: etcd, app.kubernetes.io/instance: app}
  template:
    metadata:
      labels: {app.kubernetes.io/name: etcd, app.kubernetes.io/instance: app}
    spec:
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, runAsUser: 1001, fsGroup: 1001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: etcd
          image: cairn.test/tools:with-etcd
          command: [/usr/local/bin/etcd]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env:
            - {name: MY_POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: ETCD_NAME, value: $(MY_POD_NAME)}
            - {name: ETCD_DATA_DIR, value: /bitnami/etcd/data}
            - {name: ETCD_ROOT_PASSWORD, valueFrom: {secretKeyRef: {name: etcd, key: etcd-root-password}}}
            - {name: ETCD_AUTH_TOKEN, value: "jwt,priv-key=/opt/bitnami/etcd/certs/token/jwt-token.pem,sign-method=ES256,ttl=30m"}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
            - {name: ETCD_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
            - {name: ETCD_ADVERTISE_CLIENT_URLS, value: "http://$(MY_POD_NAME).etcd-headless.prod.svc.cluster.local:2379,http://etcd.prod.svc.cluster.local:2379"}
            - {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(MY_POD_NAME).etcd-headless.prod.svc.cluster.local:2380"}
            - name: ETCD_INITIAL_CLUSTER
              value: "etcd-0=http://etcd-0.etcd-headless.prod.svc.cluster.local:2380,etcd-1=http://etcd-1.etcd-headless.prod.svc.cluster.local:2380,etcd-2=http://etcd-2.etcd-headless.prod.svc.cluster.local:2380"
            - {name: ETCD_AUTO_COMPACTION_MODE, value: revision}
            - {name: ETCD_AUTO_COMPACTION_RETENTION, value: "1000"}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
          livenessProbe:
            exec: {command: [sh, -c, 'etcdctl --user "root:$ETCD_ROOT_PASSWORD" endpoint health']}
            initialDelaySeconds: 60
            periodSeconds: 30
            timeoutSeconds: 5
            failureThreshold: 5
          readinessProbe:
            exec: {command: [sh, -c, 'etcdctl --user "root:$ETCD_ROOT_PASSWORD" endpoint health']}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 5
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    export ETCDCTL_USER="root:$ETCD_ROOT_PASSWORD"
                    etcdctl member remove "$(etcdctl member list | grep " $ETCD_NAME," | cut -d, -f1)"
          volumeMounts:
            - {name: data, mountPath: /bitnami/etcd}
            - {name: etcd-jwt-token, mountPath: /opt/bitnami/etcd/certs/token/, readOnly: true}
      volumes:
        - {name: etcd-jwt-token, secret: {secretName: etcd-jwt-token, defaultMode: 256}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
