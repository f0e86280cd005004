{{- /*
Rejects changes that Kubernetes would refuse, because Helm would first apply the other objects. Compares each rendered
object with the installed one, and tolerates what only that one has: it may come from a default or a webhook.
Renders nothing.
*/ -}}
{{- $files := list "statefulset" "services" "backup" "restore" "recovery" }}
{{- range $file := ternary $files list .Values.checks.immutable }}
{{-   range include (printf "%s/%s.yaml" $.Template.BasePath $file) $ | splitList "\n---\n" }}
{{-     $new := fromYaml . }}
{{-     if has $new.kind (list "StatefulSet" "Service" "PersistentVolumeClaim" "Job") }}
{{-       with lookup $new.apiVersion $new.kind $.Release.Namespace $new.metadata.name }}
{{-         $delete := printf "kubectl -n %s delete %s %s" $.Release.Namespace (lower .kind) .metadata.name }}
{{-         include (printf "holdfast.check%s" .kind) (dict "old" . "new" $new "delete" $delete) }}
{{-       end }}
{{-     end }}
{{-   end }}
{{- end }}

{{- /* Fails if a field differs: (list CHANGE VALUE_NAME OLD NEW ADVICE), where CHANGE is {old, new, delete}. */}}
{{- define "holdfast.refuseChange" }}
{{- $object := (first .).old }}
{{- if ne (toJson (index . 2)) (toJson (index . 3)) }}
{{-   fail (printf "%s would change from %s to %s, which Kubernetes refuses for the %s `%s`. Keep the old value, or %s" (index . 1) (toJson (index . 2)) (toJson (index . 3)) $object.kind $object.metadata.name (last .) | replace " null" " none") }}
{{- end }}
{{- end }}

{{- /* Non-empty if the chart sets a field of the spec, or did so before: (list CHANGE FIELD). */}}
{{- define "holdfast.ownsField" }}
{{- if hasKey (first .).new.spec (last .) }}true{{ end }}
{{- range (first .).old.metadata.managedFields }}
{{-   if and (eq .manager "helm") (hasKey (dig "fieldsV1" "f:spec" dict .) (printf "f:%s" (last $))) }}true{{ end }}
{{- end }}
{{- end }}

{{- define "holdfast.checkStatefulSet" }}
{{- $anew := "install a new release" }}
{{- range $label, $value := .new.spec.selector.matchLabels }}
{{-   include "holdfast.refuseChange" (list $ (printf "nameOverride: the selector %s" $label) (get $.old.spec.selector.matchLabels $label) $value $anew) }}
{{- end }}
{{- $old := .old.spec.volumeClaimTemplates | default list | first }}
{{- $new := .new.spec.volumeClaimTemplates | default list | first }}
{{- include "holdfast.refuseChange" (list . "persistence.enabled" (not (empty $old)) (not (empty $new)) $anew) }}
{{- if $new }}
{{-   $recreate := printf "run `%s --cascade=orphan`, which leaves the pods running, and upgrade again" .delete }}
{{-   $sizes := list $old.spec.resources.requests.storage (toString $new.spec.resources.requests.storage) }}
{{-   if ne (include "holdfast.bytes" (first $sizes)) (include "holdfast.bytes" (last $sizes)) }}
{{-     $advice := printf "expand each data claim with `kubectl patch pvc`, %s. See \"Grow the volumes\" in docs/kubernetes.md" $recreate }}
{{-     include "holdfast.refuseChange" (concat (list . "persistence.size") $sizes (list $advice)) }}
{{-   end }}
{{-   $advice := printf "%s. Only claims that are created after that get the new value" $recreate }}
{{-   if or (hasKey $new.spec "storageClassName") (dig "annotations" "holdfast/claim-class" "" .old.metadata) }}
{{-     include "holdfast.refuseChange" (list . "persistence.storageClass" $old.spec.storageClassName $new.spec.storageClassName $advice) }}
{{-   end }}
{{-   range $field := list "labels" "annotations" }}
{{-     $before := get $old.metadata $field | default dict }}
{{-     $after := get $new.metadata $field | default dict }}
{{-     range concat (keys $after) (dig "annotations" (printf "holdfast/claim-%s" $field) "" $.old.metadata | splitList ",") }}
{{-       include "holdfast.refuseChange" (list $ (printf "persistence.%s.%s" $field .) (index $before .) (index $after .) $advice) }}
{{-     end }}
{{-   end }}
{{- end }}
{{- end }}

{{- define "holdfast.checkService" }}
{{- $advice := printf "run `%s` and upgrade again. The Service is unreachable in between, and gets a new address" .delete }}
{{- if and .new.spec.ipFamilies .old.spec.ipFamilies (not .new.spec.clusterIP) }}
{{-   include "holdfast.refuseChange" (list . "The first of service.ipFamilies" (first .old.spec.ipFamilies) (first .new.spec.ipFamilies) $advice) }}
{{- end }}
{{- if and (eq "LoadBalancer" (toString .old.spec.type)) (eq "LoadBalancer" (toString .new.spec.type)) (include "holdfast.ownsField" (list . "loadBalancerClass")) }}
{{-   $value := ternary "externalAccess" "service" (hasKey .new.spec "publishNotReadyAddresses") }}
{{-   include "holdfast.refuseChange" (list . (printf "%s.loadBalancerClass" $value) .old.spec.loadBalancerClass .new.spec.loadBalancerClass $advice) }}
{{- end }}
{{- end }}

{{- /* For the backup claim and a restore's scratch claim. A data claim is not rendered while it exists. */}}
{{- define "holdfast.checkPersistentVolumeClaim" }}
{{- $isBackup := hasSuffix "-backup" .new.metadata.name }}
{{- $advice := ternary "create another claim and set backup.existingClaim" (printf "run `%s` and repeat the restore" .delete) $isBackup }}
{{- if include "holdfast.ownsField" (list . "storageClassName") }}
{{-   include "holdfast.refuseChange" (list . "backup.storageClass" .old.spec.storageClassName .new.spec.storageClassName $advice) }}
{{- end }}
{{- $old := .old.spec.resources.requests.storage }}
{{- $new := toString .new.spec.resources.requests.storage }}
{{- /* A request can be lowered only to take back an expansion that has failed. */}}
{{- $bytes := include "holdfast.bytes" $new | int64 }}
{{- if and (lt $bytes (include "holdfast.bytes" $old | int64)) (lt $bytes (include "holdfast.bytes" (dig "status" "capacity" "storage" $old .old) | int64)) }}
{{-   include "holdfast.refuseChange" (list . (ternary "backup.size" "restore.scratchSize" $isBackup) $old $new $advice) }}
{{- end }}
{{- end }}

{{- define "holdfast.checkJob" }}
{{- $tasks := list }}
{{- range list .old.spec.template.spec .new.spec.template.spec }}
{{-   $task := list }}
{{-   range .containers }}{{ if hasPrefix "holdfast" .name }}{{ $task = concat $task (.args | default list) }}{{ end }}{{ end }}
{{-   range .volumes }}{{ with .persistentVolumeClaim }}{{ $task = append $task .claimName }}{{ end }}{{ end }}
{{-   $tasks = append $tasks (join " " $task) }}
{{- end }}
{{- include "holdfast.refuseChange" (concat (list . "restore or recovery: the arguments and claims") $tasks (list (printf "run `%s` and upgrade again" .delete))) }}
{{- end }}
