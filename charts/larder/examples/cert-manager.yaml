# Certificates from cert-manager, and tokens in a Secret of your own. The names below are for the
# release `larder` in the namespace `larder`.
#
#   kubectl create namespace larder
#   token=$(openssl rand -hex 32)
#   kubectl -n larder create secret generic larder-tokens --from-literal=token="$token" \
#     --from-literal=password="$token" --from-literal=admin-token="$(openssl rand -hex 32)"
#   helm install larder charts/larder --namespace larder -f charts/larder/examples/cert-manager.yaml
#
# Clients take `ca.crt` from larder-tls, and `token` or `password` from larder-tokens. The nodes
# load a renewed certificate without a restart.
keys:
  existingSecret: larder-tokens

tls:
  existingSecret: larder-tls
  name: larder.larder.svc
  plaintext: none

extraObjects:
  - apiVersion: cert-manager.io/v1
    kind: Certificate
    metadata:
      name: larder-tls
      namespace: "{{ .Namespace }}"
    spec:
      secretName: larder-tls
      dnsNames:
        # Every certificate of this CA with the first name is accepted as a node.
        - larder.larder.svc
        - larder.larder.svc.cluster.local
        # For clients of Redis Cluster, which connect to each node by its name.
        - "*.larder-headless.larder.svc.cluster.local"
        # Each further shard has its own name. Add more before you raise `shards` above 4.
        - "*.larder-shard1-headless.larder.svc.cluster.local"
        - "*.larder-shard2-headless.larder.svc.cluster.local"
        - "*.larder-shard3-headless.larder.svc.cluster.local"
      # The nodes also present the certificate when they call each other (mTLS).
      usages: [digital signature, server auth, client auth]
      privateKey:
        algorithm: ECDSA
      issuerRef:
        name: larder-ca

  # A CA for this release alone. An issuer of your own must put `ca.crt` into the Secret, which ACME
  # issuers do not.
  - apiVersion: cert-manager.io/v1
    kind: Issuer
    metadata:
      name: larder-ca
      namespace: "{{ .Namespace }}"
    spec:
      ca:
        secretName: larder-ca
  - apiVersion: cert-manager.io/v1
    kind: Certificate
    metadata:
      name: larder-ca
      namespace: "{{ .Namespace }}"
    spec:
      secretName: larder-ca
      isCA: true
      commonName: larder-ca
      duration: 87600h
      # With a new key, clients with the old `ca.crt` would refuse the nodes.
      privateKey:
        algorithm: ECDSA
        rotationPolicy: Never
      issuerRef:
        name: larder-self-signed
  - apiVersion: cert-manager.io/v1
    kind: Issuer
    metadata:
      name: larder-self-signed
      namespace: "{{ .Namespace }}"
    spec:
      selfSigned: {}
