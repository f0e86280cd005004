// The write loop of the Node drivers. Arguments: the mode, the key prefix, then the addresses.
const { setTimeout: sleep } = require("node:timers/promises");

exports.run = async (connect) => {
  const [mode, prefix, ...addresses] = process.argv.slice(2);
  const nodes = addresses.map((address) => address.split(":")).map(([host, port]) => ({ host, port: Number(port) }));
  const client = await connect(mode, nodes);
  for (let number = 0; ; number++) {
    try {
      await client.set(`${prefix}${number}`, String(number));
      console.log(`ack ${prefix}${number} ${number}`);
    } catch (error) {
      console.log(`error ${error}`);
    }
    await sleep(50);
  }
};
