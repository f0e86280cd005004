# Nine voters, of which three hold each shard, with zones on a Kubernetes before 1.35.
replicaCount: 9
config:
  cluster: {shards: 25, slot_rule: redis, replicas: 3}
serviceAccount: {create: true}
zoneLookup: {enabled: true, image: "registry.example.com/kubectl:1.34"}
