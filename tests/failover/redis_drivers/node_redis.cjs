// Drives node-redis.
const { createClient, createCluster, createSentinel } = require("redis");

function create(mode, nodes) {
  // manual: begin
  const socket = { connectTimeout: 500, socketTimeout: 1000, reconnectStrategy: 100 };
  const options = { socket, pingInterval: 200 };
  switch (mode) {
    case "sentinel":
      return createSentinel({
        name: "mymaster",
        sentinelRootNodes: nodes,
        nodeClientOptions: options,
        sentinelClientOptions: { ...options, socket: { ...socket, socketTimeout: 500 } },
      });
    case "cluster":
      return createCluster({
        rootNodes: nodes.map((node) => ({ socket: node })),
        defaults: options,
        topologyRefreshOnReconnectionAttemptStrategy: 1,
      });
    default:
      return createClient({ ...options, socket: { ...socket, ...nodes[0] } });
  }
  // manual: end
}

require("./loop.cjs").run(async (mode, nodes) => {
  const client = create(mode, nodes).on("error", console.error);
  await client.connect();
  return client;
});
