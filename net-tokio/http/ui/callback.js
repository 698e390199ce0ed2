// @ts-check
// The script of `/ui/oidc/callback`, where an OIDC provider sends the browser after a login.

import { finishLogin } from './sso.js';

location.replace(await finishLogin());
