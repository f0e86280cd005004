# What the nodes of compose.yaml have in common. Upstreams and policies are taken over as soon as this file is written.
listen:
  client: 0.0.0.0:7400
  peer: 0.0.0.0:7401
  # Other containers get only probes and metrics here, because there is no `auth`.
  admin: 0.0.0.0:7402

cluster:
  expect: 3
  discover: [node1:7401, node2:7401, node3:7401]

# The ports above take anybody's word, unencrypted. Only for a network of one's own.
security:
  insecure: true

# Three nodes on one machine: not half of its memory for each.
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
