// oidc.cjs PROGRAM ARGUMENT...: an OpenID provider, and programs that use it and print their result as JSON.

const { readFileSync } = require("node:fs");

const CLIENT = { client_id: "app", client_secret: "secret" };

function serve(port, directory, issuer) {
  const { Provider } = require("oidc-provider");
  const provider = new Provider(issuer, {
    clients: [{ ...CLIENT, grant_types: ["client_credentials"], redirect_uris: [], response_types: [] }],
    jwks: JSON.parse(readFileSync(`${directory}/jwks.json`)),
    features: {
      clientCredentials: { enabled: true },
      resourceIndicators: {
        defaultResource: () => "urn:api",
        getResourceServerInfo: () => ({ scope: "read", accessTokenFormat: "jwt" }),
      },
    },
  });
  provider.proxy = issuer.startsWith("https:");
  provider.listen(Number(port), "127.0.0.1");
}

function configure(url) {
  const client = require("openid-client");
  const options = { execute: url.startsWith("http:") ? [client.allowInsecureRequests] : [] };
  return client.discovery(new URL(url), CLIENT.client_id, CLIENT.client_secret, undefined, options);
}

// Given the document's URL instead of the issuer, the client does not compare the two.
const configureByDocument = (url) => configure(`${url}/.well-known/openid-configuration`);

function discover(issuer) {
  return configure(issuer).then(
    () => "ok",
    (error) => error.code,
  );
}

async function token(url) {
  const { clientCredentialsGrant } = require("openid-client");
  return (await clientCredentialsGrant(await configureByDocument(url))).access_token;
}

// Returns each token's subject, or why it is invalid. Without `jwksUrl`, the discovery document says where the keys are.
async function verify(url, jwksUrl, ...tokens) {
  const { createRemoteJWKSet, errors, jwtVerify } = require("jose");
  const { issuer, jwks_uri } = (await configureByDocument(url)).serverMetadata();
  const keys = createRemoteJWKSet(new URL(jwksUrl || jwks_uri));
  const results = [];
  for (const jwt of tokens) {
    try {
      results.push((await jwtVerify(jwt, keys, { issuer })).payload.sub);
    } catch (error) {
      if (!(error instanceof errors.JWKSNoMatchingKey)) throw error;
      results.push(error.code);
    }
  }
  return results;
}

const [program, ...rest] = process.argv.slice(2);
({ serve, discover, token, verify })[program](...rest)?.then(
  (result) => console.log(JSON.stringify(result)),
  (error) => {
    // Node.js prints a response without its status.
    console.error(error.cause?.status);
    throw error;
  },
);
