# Shared by the nodes of compose.yaml. Changes to upstreams and policies are reloaded when this file is saved.

listen:
  client: 0.0.0.0:7400
  peer: 0.0.0.0:7401
  # Other containers get only probes and metrics here, because there is no `auth`.
  admin: 0.0.0.0:7402

cluster:
  expect: 3
  discover: [node1:7401, node2:7401, node3:7401]

# No TLS or authentication on the ports above. Use this only on a private network.
security:
  insecure: true

# By default a node sizes itself for all of the memory, which is too much for three nodes on one machine.
memory:
  max_bytes: 256MiB

upstreams:
  demo:
    http:
      url: http://upstream/users/{1}

policies:
  - match: user/*
    upstream: demo
    ttl: 10s
