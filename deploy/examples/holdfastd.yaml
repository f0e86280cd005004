## A single node that fetches from the example loaders: `holdfastd --config holdfastd.yaml`.

upstreams:
  shop:
    grpc: {url: "http://127.0.0.1:50051"}
    batch_size: 100

policies:
  - {match: price/*, upstream: shop}
