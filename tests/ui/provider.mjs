// An OIDC provider on the loopback address: the certified `oidc-provider` from npm.

import { generateKeyPairSync } from 'node:crypto';
import { once } from 'node:events';
import { createRequire } from 'node:module';
import { homedir } from 'node:os';
import { join } from 'node:path';

import { stops } from './support.mjs';

export const ISSUER = 'http://127.0.0.1:9000';
// Basic authentication has to encode these characters.
export const SECRET = 'a secret: 100% +&=';
const GROUPS = { ann: ['ops'], bob: ['ops'], eve: ['guests'] };

const findAccount = (_, name) => ({
  accountId: name,
  claims: () =>
    ({ sub: name, email: `${name}@example.com`, email_verified: true, groups: GROUPS[name] }),
});

export const startProvider = async redirectUris => {
  const cache = process.env.XDG_CACHE_HOME ?? join(homedir(), '.cache');
  const tools = createRequire(join(cache, 'quorate/tools/node/package.json'));
  const { default: Provider } = await import(tools.resolve('oidc-provider'));
  const { privateKey } = generateKeyPairSync('rsa', { modulusLength: 2048 });
  const provider = new Provider(ISSUER, {
    clients: [{ client_id: 'quorate', client_secret: SECRET, redirect_uris: redirectUris,
      grant_types: ['authorization_code', 'urn:ietf:params:oauth:grant-type:device_code'] }],
    claims: { email: ['email', 'email_verified'], groups: ['groups'] },
    features: { deviceFlow: { enabled: true } },
    jwks: { keys: [privateKey.export({ format: 'jwk' })] },
    pkce: { required: () => true },
    findAccount,
  });
  // Its pages would load a font from the internet, and race with the test for the focus.
  provider.use(async (context, next) => {
    await next();
    if (typeof context.body !== 'string') return;
    context.body = context.body.replace(/@import .*?;|autofocus(="on")?/g, '');
  });
  const { port, hostname } = new URL(ISSUER);
  const listener = provider.listen(port, hostname);
  await once(listener, 'listening');
  stops.push(() => listener.close().closeAllConnections());
  return provider;
};
