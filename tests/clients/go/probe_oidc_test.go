package clients

import (
	"net/http"
	"net/url"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
)

func TestOIDCLogin(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start(withACLs)
	id := newIdentity(false)
	keys := l.serveIssuer(id)
	// This provider takes the authorization code for the nonce.
	provider := l.serveTLS(id, func(w http.ResponseWriter, r *http.Request) {
		self := "https://" + r.Host
		answer := object{
			"issuer": self, "jwks_uri": keys, "token_endpoint": self,
			"authorization_endpoint":                self,
			"token_endpoint_auth_methods_supported": []string{"client_secret_post"},
		}
		if r.FormValue("client_secret") == "a&b" {
			now := time.Now().Unix()
			answer["id_token"] = id.jwt(object{
				"iss": self, "aud": "quorate", "sub": "ann", "iat": now, "exp": now + 900,
				"acr": "mfa", "nonce": r.FormValue("code"),
			})
		}
		reply(w, answer)
	})
	const redirect = "http://localhost:8550/oidc/callback"
	for _, usesPKCE := range []bool{true, false} {
		name := uuid()
		config := api.OIDCAuthMethodConfig{
			OIDCDiscoveryURL: provider.URL, OIDCDiscoveryCACert: id.certificate,
			OIDCClientID: "quorate", OIDCClientSecret: "a&b", OIDCClientUsePKCE: &usesPKCE,
			OIDCScopes: []string{"email"}, OIDCACRValues: []string{"mfa"},
			AllowedRedirectURIs: []string{redirect},
		}
		method := &api.ACLAuthMethod{Name: name, Type: "oidc", Config: config.RenderToConfig()}
		get(a.ACL().AuthMethodCreate(method, nil))
		rule := &api.ACLBindingRule{AuthMethod: name, BindType: "service", BindName: "web"}
		get(a.ACL().BindingRuleCreate(rule, nil))

		anonymous := a.as("").ACL()
		query := must(url.Parse(get(anonymous.OIDCAuthURL(&api.ACLOIDCAuthURLParams{
			AuthMethod: name, RedirectURI: redirect, ClientNonce: "mine",
			Meta: map[string]string{"ticket": "7"},
		}, nil)))).Query()
		l.equal(query.Get("redirect_uri"), redirect)
		l.equal(query.Get("scope"), "openid email")
		l.equal(query.Get("acr_values"), "mfa")
		l.equal(query.Has("code_challenge"), usesPKCE)

		callback := &api.ACLOIDCCallbackParams{
			AuthMethod: name, State: query.Get("state"), Code: query.Get("nonce"),
		}
		l.refused(errorOf(anonymous.OIDCCallback(callback, nil)), "log in again")
		callback.ClientNonce = "mine"
		token := get(anonymous.OIDCCallback(callback, nil))
		l.equal(token.Name, "ann")
		l.contains(token.Description, `{"ticket":"7"}`)
	}
}
