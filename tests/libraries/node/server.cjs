// The address of the server under test. Without one, the libraries would connect to their default port.
const assert = require("node:assert/strict");

assert.ok(process.env.TEST_PORT, "TEST_PORT is not set; run this suite through pytest");

exports.url = `redis://127.0.0.1:${process.env.TEST_PORT}`;
