// Drives ioredis.
const Redis = require("ioredis");

function create(mode, nodes) {
  // manual: begin
  const options = { connectTimeout: 500, socketTimeout: 1000 };
  switch (mode) {
    case "sentinel":
      return new Redis({ ...options, name: "mymaster", sentinels: nodes, sentinelCommandTimeout: 500 });
    case "cluster":
      return new Redis.Cluster(nodes, { redisOptions: options, slotsRefreshTimeout: 500 });
    default:
      return new Redis({ ...options, ...nodes[0] });
  }
  // manual: end
}

require("./loop.cjs").run((mode, nodes) => create(mode, nodes).on("error", console.error));
