{{- include "larder.defaults" . -}}
{{- if eq .Values.mode "statefulset" }}
{{- range .Shards }}
# Gives each node a DNS name even before it is ready, because nodes need the names to found or
# restore a cluster.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "larder.headless" . }}
  {{- include "larder.metadata" (dict "of" .) | nindent 2 }}
spec:
  type: ClusterIP
  clusterIP: None
  publishNotReadyAddresses: true
  {{- with include "larder.ipFamilies" . }}
  {{- . | nindent 2 }}
  {{- end }}
  selector:
    {{- include "larder.selector" . | nindent 4 }}
  ports:
    - name: client
      port: 7400
      targetPort: client
      appProtocol: {{ include "larder.appProtocol" (list . "client") }}
    - name: peer
      port: 7401
      targetPort: peer
      appProtocol: {{ include "larder.appProtocol" (list . "peer") }}
    {{- if .Values.redis.enabled }}
    - name: redis
      port: 6379
      targetPort: redis
      appProtocol: {{ include "larder.redisProtocol" . }}
    {{- end }}
    {{- if .Values.redis.cluster }}
    - name: redis-cluster
      port: 6380
      targetPort: {{ include "larder.clusterPort" . }}
      appProtocol: {{ include "larder.redisProtocol" . }}
    {{- end }}
---
{{- end }}
{{- end }}
# The client Service: all nodes that are ready. Each accepts every request.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "larder.fullname" . | quote }}
  {{- $own := pick .Values.service "labels" "annotations" }}
  {{- include "larder.metadata" (set $own "of" .) | nindent 2 }}
spec:
  {{- with .Values.service }}
  type: {{ .type }}
  {{- with .internalTrafficPolicy }}
  internalTrafficPolicy: {{ . }}
  {{- end }}
  {{- with .trafficDistribution }}
  trafficDistribution: {{ . }}
  {{- end }}
  {{- with .externalTrafficPolicy }}
  externalTrafficPolicy: {{ . }}
  {{- end }}
  {{- if eq .type "LoadBalancer" }}
  allocateLoadBalancerNodePorts: {{ .allocateLoadBalancerNodePorts }}
  {{- with .loadBalancerIP }}
  loadBalancerIP: {{ . | quote }}
  {{- end }}
  {{- with .loadBalancerClass }}
  loadBalancerClass: {{ . | quote }}
  {{- end }}
  {{- with .loadBalancerSourceRanges }}
  loadBalancerSourceRanges:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- end }}
  {{- end }}
  {{- with include "larder.ipFamilies" . }}
  {{- . | nindent 2 }}
  {{- end }}
  selector:
    {{- if include "larder.sharded" . }}
    # The nodes of all shards share only these labels with running pods of an earlier chart. The
    # pods of backups and of `helm test` have them too, but lack the named ports and get no traffic.
    {{- include "larder.releaseLabels" . | nindent 4 }}
    {{- else if .Values.readReplicas.voters }}
    # A standby has no other nodes. Their certificate has the name of this Service.
    {{- include "larder.selector" (first .ReplicaSets | default .) | nindent 4 }}
    {{- else }}
    {{- include "larder.selector" . | nindent 4 }}
    {{- end }}
  ports:
    - name: client
      port: 7400
      targetPort: client
      {{- /* Azure's load balancer would probe `GET /` if this was `https`. */}}
      {{- if ne $.Values.service.type "LoadBalancer" }}
      appProtocol: {{ include "larder.appProtocol" (list $ "client") }}
      {{- end }}
      {{- with .Values.service.nodePort }}
      nodePort: {{ int . }}
      {{- end }}
    {{- if .Values.redis.enabled }}
    - name: redis
      port: 6379
      targetPort: redis
      {{- if ne .Values.service.type "LoadBalancer" }}
      appProtocol: {{ include "larder.redisProtocol" . }}
      {{- end }}
      {{- with .Values.redis.nodePort }}
      nodePort: {{ int . }}
      {{- end }}
    {{- end }}
    {{- if .Values.redis.cluster }}
    - name: redis-cluster
      port: 6380
      targetPort: redis-cluster
      {{- if ne .Values.service.type "LoadBalancer" }}
      appProtocol: {{ include "larder.redisProtocol" . }}
      {{- end }}
    {{- end }}
