{{- /* Rejects values that conflict with each other. Renders nothing. */ -}}
{{- $config := .Values.config | default dict }}
{{- $owned := dict
  "node.name" "each node is named after its pod"
  "node.role" "use `replicaCount` and `learners`"
  "node.region" "use `region` and `learners`"
  "node.data_dir" "use `persistence`"
  "storage.engine" "use `persistence.enabled`" }}
{{- range $path, $advice := $owned }}
{{-   $keys := splitList "." $path }}
{{-   if hasKey (get $config (first $keys) | default dict) (last $keys) }}{{ fail (printf "config.%s is set by the chart: %s" $path $advice) }}{{ end }}
{{- end }}
{{- if $config.listen }}{{ fail "config.listen is set by the chart: use `listenAddress`, `service.ipFamilies` and `service.redis`" }}{{ end }}
{{- if $config.advertise }}{{ fail "config.advertise is set by the chart: use `externalAccess`, or HOLDFAST__ADVERTISE__* in `extraEnv`" }}{{ end }}

{{- if or (.Values.secrets).release_token ($config.secrets).release_token }}{{ fail "the secret `release_token` is set by the chart: use `token.existingSecret`, or another name" }}{{ end }}
{{- if and (.Values.token).existingSecret (not (include "holdfast.tokenSecret" .)) }}{{ fail "token.existingSecret conflicts with token.enabled=false: clear one of them" }}{{ end }}

{{- /* Only a cluster knows kinds, and has that ConfigMap in every namespace that exists. */}}
{{- if not (include "holdfast.imageName" .) }}
{{-   if or (and .Release.IsInstall (.Capabilities.APIVersions.Has "v1/Secret")) (lookup "v1" "ConfigMap" .Release.Namespace "kube-root-ca.crt") }}
{{-     fail "no image is published, and this project does not control holdfast/holdfast in a public registry: push an image to your own, and set image.registry and image.repository; see docs/kubernetes.md" }}
{{-   end }}
{{- end }}

{{- if ne (toString (ternary 2 $config.version (kindIs "invalid" $config.version))) "2" }}
{{-   fail (printf "config.version is %v, but only version 2 exists: set it to 2 with the chart of 0.1.4 first, whose `holdfastd check-config` lists what that changes, then upgrade; see CHANGELOG.md" $config.version) }}
{{- end }}

{{- $expect := ($config.cluster).expect }}
{{- if and $expect (not .Values.peers) }}
{{-   fail "config.cluster.expect is set by the chart unless there are `peers`: use `replicaCount`" }}
{{- else if and .Values.peers .Values.replicaCount (lt (int $expect) (int .Values.replicaCount)) }}
{{-   fail "voters with `peers` need config.cluster.expect: set it to the number of voters in all releases, or set replicaCount=0 for learners only" }}
{{- end }}

{{- if include "holdfast.isPlaced" . }}
{{-   $replicas := int $config.cluster.replicas }}
{{-   $voters := int ($expect | default .Values.replicaCount) }}
{{-   $shards := $config.cluster.shards | default 1 }}
{{-   if not .Values.persistence.enabled }}
{{-     fail "config.cluster.replicas needs data on volumes: set persistence.enabled=true" }}
{{-   else if and .Values.replicaCount (lt $voters $replicas) }}
{{-     fail (printf "config.cluster.replicas is %d, so the cluster needs at least as many voters, but has %d: raise replicaCount" $replicas $voters) }}
{{-   else if and .Values.replicaCount (eq (toString $shards) "1") }}
{{-     fail "config.cluster.replicas needs several shards, because every node holds shard 0: set config.cluster.shards" }}
{{-   end }}
{{-   $limits := dict "updateStrategy.rollingUpdate" (((.Values.updateStrategy).rollingUpdate).maxUnavailable | default 1) }}
{{-   if .Values.podDisruptionBudget.enabled }}{{ $_ := set $limits "podDisruptionBudget" .Values.podDisruptionBudget.maxUnavailable }}{{ end }}
{{-   range $path, $limit := $limits }}
{{-     if not (has (toString $limit) (list "0" "0%" "1")) }}
{{-       fail (printf "%s.maxUnavailable must be 1 with config.cluster.replicas, because any two pods may be voters of one shard" $path) }}
{{-     end }}
{{-   end }}
{{- end }}

{{- range list "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" }}
{{-   if hasKey ($.Values.podLabels | default dict) . }}{{ fail (printf "podLabels: `%s` is a selector label; use another key" .) }}{{ end }}
{{-   if hasKey ($.Values.persistence.labels | default dict) . }}{{ fail (printf "persistence.labels: `%s` is a selector label; use another key" .) }}{{ end }}
{{- end }}

{{- with .Values.service }}
{{-   if and (or (int .nodePort) (int .redisNodePort)) (eq .type "ClusterIP") }}
{{-     fail "a ClusterIP Service has no node ports: set service.type to NodePort or LoadBalancer" }}
{{-   else if and (int .redisNodePort) (not .redis) }}
{{-     fail "service.redisNodePort needs service.redis=true" }}
{{-   else if and (gt (len (.ipFamilies | default list)) 1) (not (contains "DualStack" (.ipFamilyPolicy | default ""))) }}
{{-     fail "two service.ipFamilies need service.ipFamilyPolicy: set it to PreferDualStack or RequireDualStack" }}
{{-   end }}
{{- end }}
{{- range $key, $service := pick .Values "service" "externalAccess" }}
{{-   if and .loadBalancerSourceRanges (ne .type "LoadBalancer") (or (eq $key "service") .enabled) }}
{{-     fail (printf "%s.loadBalancerSourceRanges needs %s.type=LoadBalancer: set that type, or clear the ranges" $key $key) }}
{{-   end }}
{{- end }}

{{- if not .Values.persistence.enabled }}
{{-   if or (include "holdfast.stopped" .) .Values.backup.enabled }}
{{-     fail "suspend, backup, restore and recovery need data on volumes: set persistence.enabled=true" }}
{{-   end }}
{{- end }}
