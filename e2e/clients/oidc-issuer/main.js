// A real OIDC issuer, oidc-provider, that issues JWT access tokens for client credentials.
//
// Usage: main.js PORT FOLDER KEY...
//
// FOLDER has issuer.crt and issuer.key. The first KEY signs, and all are published. A key is generated on its first
// use and kept in FOLDER. One whose name begins with "ec" is P-256, and the others are RSA.
//
// Each client has the secret "secret", and its name is the subject of its tokens. In a token request, "resource" is the
// audience, and "lifetime" sets the seconds until the expiry, which may be negative.

import { generateKeyPairSync } from "node:crypto";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:https";
import { join } from "node:path";

import Provider from "oidc-provider";

const CLIENTS = ["admin", "app", "guest", "locked", "root"];

const [port, folder, ...names] = process.argv.slice(2);

function loadKey(name) {
  const path = join(folder, `${name}.jwk`);
  if (!existsSync(path)) {
    const { privateKey } = name.startsWith("ec")
      ? generateKeyPairSync("ec", { namedCurve: "P-256" })
      : generateKeyPairSync("rsa", { modulusLength: 2048 });
    writeFileSync(path, JSON.stringify({ ...privateKey.export({ format: "jwk" }), kid: name }));
  }
  return JSON.parse(readFileSync(path));
}

const alg = names[0].startsWith("ec") ? "ES256" : "RS256";
const provider = new Provider(`https://127.0.0.1:${port}`, {
  jwks: { keys: names.map(loadKey) },
  clients: CLIENTS.map((client_id) => ({
    client_id,
    client_secret: "secret",
    grant_types: ["client_credentials"],
    response_types: [],
    id_token_signed_response_alg: alg,
  })),
  features: {
    devInteractions: { enabled: false },
    clientCredentials: { enabled: true },
    resourceIndicators: {
      enabled: true,
      getResourceServerInfo: (_, audience) => ({
        scope: "",
        audience,
        accessTokenFormat: "jwt",
        jwt: { sign: { alg, kid: names[0] } },
      }),
    },
  },
  ttl: { ClientCredentials: 3600 },
  formats: {
    customizers: {
      jwt(context, _, jwt) {
        jwt.payload.exp = jwt.payload.iat + Number(context.oidc.body.lifetime ?? 3600);
      },
    },
  },
});
provider.on("server_error", (_, error) => console.error(error));

const [cert, key] = ["issuer.crt", "issuer.key"].map((name) => readFileSync(join(folder, name)));
createServer({ cert, key }, provider.callback()).listen(port, "127.0.0.1", () => console.log("the issuer is ready"));
