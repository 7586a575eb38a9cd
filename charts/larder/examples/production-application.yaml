# An application in another namespace than production.yaml: a manifest of your own, not values.
# Kubernetes issues and renews its token. Copy the CA certificate, which is public, after the
# installation and after each rotation of the credentials:
#
#   kubectl -n larder get secret larder-keys \
#     -o go-template='{{index .data "ca.crt" | base64decode}}' > ca.crt
#   kubectl -n shop create configmap larder-ca --from-file=ca.crt
#   kubectl -n shop apply -f charts/larder/examples/production-application.yaml
#   kubectl -n shop logs checkout
#
# Redis clients use port 6379 of the same host with TLS, and the file `token` as their password.
# The token expires, so read the file again for each new connection.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: checkout
---
apiVersion: v1
kind: Pod
metadata:
  name: checkout
  labels:
    app.kubernetes.io/name: checkout
spec:
  # A NetworkPolicy may admit a new pod only after some seconds.
  restartPolicy: OnFailure
  serviceAccountName: checkout
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: checkout
      image: larder:0.8.0
      imagePullPolicy: IfNotPresent
      command: [/usr/local/bin/larder]
      args: [set, greeting, hello from another namespace]
      env:
        # The nodes' certificate has this host name.
        - name: LARDER_ENDPOINTS
          value: larder.larder.svc.cluster.local:7400
        - name: LARDER_KEYS_DIR
          value: /etc/larder/keys
      volumeMounts:
        - name: keys
          mountPath: /etc/larder/keys
          readOnly: true
      resources:
        requests:
          cpu: 10m
          memory: 32Mi
        limits:
          memory: 64Mi
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop: [ALL]
        readOnlyRootFilesystem: true
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
  volumes:
    - name: keys
      projected:
        sources:
          - configMap:
              name: larder-ca
          - serviceAccountToken:
              audience: larder
              path: token
