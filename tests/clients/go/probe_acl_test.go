package clients

import (
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
)

const keyRule = `key "a" { policy = "write" }`

// writable returns which of the key "a", the service "web" and the node "one" a token may write.
func (a *agent) writable(secret string) string {
	client := a.as(secret)
	var found []string
	for what, err := range map[string]error{
		"key":     errorOf(client.KV().Put(&api.KVPair{Key: "a"}, nil)),
		"service": client.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "web"}),
		"node":    client.Agent().DisableNodeMaintenance(),
	} {
		if err == nil {
			found = append(found, what)
		} else if !strings.Contains(err.Error(), "403") {
			panic(err)
		}
	}
	slices.Sort(found)
	return strings.Join(found, " ")
}

func TestGrants(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start(withACLs)
	acl := a.ACL()
	web := &api.ACLTemplatedPolicyVariables{Name: "web"}
	for _, dc := range []string{"dc1", "dc2"} {
		only := []string{dc}
		get(acl.PolicyCreate(&api.ACLPolicy{Name: dc, Rules: keyRule, Datacenters: only}, nil))
		expect := func(want string, role api.ACLRole) {
			t.Helper()
			if dc != "dc1" {
				want = ""
			}
			direct := convert[api.ACLToken](role)
			l.equal(a.writable(get(acl.TokenCreate(&direct, nil)).SecretID), want)
			role.Name = uuid()
			byRole := api.ACLToken{Roles: []*api.ACLLink{{ID: get(acl.RoleCreate(&role, nil)).ID}}}
			l.equal(a.writable(get(acl.TokenCreate(&byRole, nil)).SecretID), want)
		}
		expect("key", api.ACLRole{Policies: []*api.ACLLink{{Name: dc}}})
		expect("node", api.ACLRole{
			NodeIdentities: []*api.ACLNodeIdentity{{NodeName: "one", Datacenter: dc}},
		})
		expect("service", api.ACLRole{
			ServiceIdentities: []*api.ACLServiceIdentity{{ServiceName: "web", Datacenters: only}},
		})
		expect("service", api.ACLRole{TemplatedPolicies: []*api.ACLTemplatedPolicy{
			{TemplateName: "builtin/service", TemplateVariables: web, Datacenters: only},
		}})
	}
	template := &api.ACLTemplatedPolicy{TemplateName: "builtin/service", TemplateVariables: web}
	l.contains(get(acl.TemplatedPolicyPreview(template, nil)).Rules, `service "web"`)
	l.contains(get(acl.TemplatedPolicyReadByName("builtin/node", nil)).Template, "node")
	l.contains(get(acl.TemplatedPolicyList(nil))["builtin/dns"].Template, "query_prefix")
}

func TestACLRecords(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	withoutTokens := object{"enabled": true, "default_policy": "deny"}
	a := l.launch(object{"bootstrap": true, "acl": withoutTokens})
	acl := a.ACL()
	l.await(managementToken, func() any {
		return get(a.as("").ACL().BootstrapWithToken(managementToken)).SecretID
	})
	l.equal(get(acl.Replication(nil)).Enabled, false)
	policy := get(acl.PolicyCreate(&api.ACLPolicy{Name: "team/keys"}, nil))
	policy.Rules = keyRule
	get(acl.PolicyUpdate(policy, nil))
	l.equal(get(acl.PolicyRead(policy.ID, nil)).Rules, keyRule)
	l.equal(get(acl.PolicyReadByName("team/keys", nil)).ID, policy.ID)
	role := get(acl.RoleCreate(&api.ACLRole{Name: "team"}, nil))
	role.Policies = []*api.ACLLink{{ID: policy.ID}}
	get(acl.RoleUpdate(role, nil))
	l.equal(get(acl.RoleRead(role.ID, nil)).Policies[0].Name, "team/keys")
	l.equal(get(acl.RoleReadByName("team", nil)).ID, role.ID)

	end := time.Now().Add(time.Hour).Truncate(time.Second)
	token := &api.ACLToken{AccessorID: uuid(), SecretID: uuid(), ExpirationTime: &end, Local: true}
	get(acl.TokenCreate(token, nil))
	own := get(a.as(token.SecretID).ACL().TokenReadSelf(nil))
	l.equal(own.AccessorID, token.AccessorID)
	l.equal(own.ExpirationTime.Unix(), end.Unix())
	l.equal(own.Local, true)
	brief := get(acl.TokenCreate(&api.ACLToken{ExpirationTTL: time.Hour}, nil))
	l.equal(brief.ExpirationTime.Sub(brief.CreateTime), time.Hour)
	token.Roles = []*api.ACLLink{{ID: role.ID}}
	get(acl.TokenUpdate(token, nil))
	expanded := get(acl.TokenReadExpanded(token.AccessorID, nil))
	l.equal(expanded.ExpandedRoles[0].Name, "team")
	l.equal(expanded.ExpandedPolicies[0].Rules, keyRule)
	l.equal(expanded.AgentACLDefaultPolicy, "deny")

	token.Policies = role.Policies
	token.ServiceIdentities = []*api.ACLServiceIdentity{{ServiceName: "web"}}
	get(acl.TokenUpdate(token, nil))
	for _, filter := range []api.ACLTokenFilterOptions{
		{Policy: policy.ID}, {Role: role.ID}, {ServiceName: "web"},
	} {
		found := get(acl.TokenListFiltered(filter, nil))
		l.equal(len(found), 1)
		l.equal(found[0].SecretID, token.SecretID)
	}
	clone := get(acl.TokenClone(token.AccessorID, "copy", nil))
	l.equal(clone.Description, "copy")
	l.equal(a.writable(""), "")
	must(a.Agent().UpdateDefaultACLToken(clone.SecretID, nil))
	l.equal(a.writable(""), "key service")

	count := func() int { return len(get(acl.PolicyList(nil))) + len(get(acl.RoleList(nil))) }
	before := count()
	must(acl.RoleDelete(role.ID, nil))
	must(acl.PolicyDelete(policy.ID, nil))
	l.equal(count(), before-2)
	l.equal(a.writable(token.SecretID), "service")
}

func TestLegacyTokens(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start(withACLs)
	acl := a.ACL()
	secret := get(acl.Create(&api.ACLEntry{Type: "client", Rules: keyRule}, nil))
	clone := get(acl.Clone(secret, nil))
	must(acl.Update(&api.ACLEntry{ID: secret, Type: "management"}, nil))
	l.equal(a.writable(clone), "key")
	l.equal(a.writable(secret), "key node service")
	l.equal(get(acl.Info(clone, nil)).Rules, keyRule)
	before := len(get(acl.List(nil)))
	must(acl.Destroy(clone, nil))
	l.equal(len(get(acl.List(nil))), before-1)
}

func TestLogin(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start(withACLs)
	acl := a.ACL()
	id := newIdentity(false)
	method := &api.ACLAuthMethod{
		Name: "ci", Type: "jwt", MaxTokenTTL: time.Hour, TokenLocality: "global", Config: object{
			"JWTValidationPubKeys": []string{id.public}, "JWTSupportedAlgs": []string{"ES256"},
			"ClaimMappings": object{"sub": "name"}, "ListClaimMappings": object{"groups": "groups"},
		},
	}
	get(acl.AuthMethodCreate(method, nil))
	l.equal(get(acl.AuthMethodList(nil))[0].MaxTokenTTL, time.Hour)
	rule := get(acl.BindingRuleCreate(&api.ACLBindingRule{
		AuthMethod: "ci", Selector: "staff in list.groups",
		BindType: "service", BindName: "${value.name}",
	}, nil))
	l.equal(len(get(acl.BindingRuleList("ci", nil))), 1)
	l.equal(len(get(acl.BindingRuleList("other", nil))), 0)
	parameters := func(group string) *api.ACLLoginParams {
		claims := object{"sub": "web", "groups": []string{group}, "iat": time.Now().Unix()}
		meta := map[string]string{"job": "nightly"}
		return &api.ACLLoginParams{AuthMethod: "ci", BearerToken: id.jwt(claims), Meta: meta}
	}
	anonymous := a.as("").ACL()
	l.refused(errorOf(anonymous.Login(parameters("guests"), nil)), "403")
	token := get(anonymous.Login(parameters("staff"), nil))
	l.equal(a.writable(token.SecretID), "service")
	l.equal(token.Local, false)
	l.equal(token.ExpirationTime.Sub(token.CreateTime), time.Hour)
	l.contains(token.Description, "nightly")
	l.equal(len(get(acl.TokenListFiltered(api.ACLTokenFilterOptions{AuthMethod: "ci"}, nil))), 1)
	must(a.as(token.SecretID).ACL().Logout(nil))
	l.equal(a.writable(token.SecretID), "")

	get(acl.PolicyCreate(&api.ACLPolicy{Name: "keys", Rules: keyRule}, nil))
	get(acl.RoleCreate(&api.ACLRole{Name: "team", Policies: []*api.ACLLink{{Name: "keys"}}}, nil))
	bind := func(bindType api.BindingRuleBindType, name string) string {
		rule.BindType = bindType
		rule.BindName = name
		get(acl.BindingRuleUpdate(rule, nil))
		return a.writable(get(anonymous.Login(parameters("staff"), nil)).SecretID)
	}
	l.equal(bind("node", "one"), "node")
	l.equal(bind("role", "team"), "key")
	l.equal(bind("policy", "keys"), "key")
	rule.BindVars = &api.ACLTemplatedPolicyVariables{Name: "${value.name}"}
	l.equal(bind("templated-policy", "builtin/service"), "service")
	method.TokenNameFormat = "job-${value.name}"
	get(acl.AuthMethodUpdate(method, nil))
	l.equal(get(anonymous.Login(parameters("staff"), nil)).Name, "job-web")

	must(acl.BindingRuleDelete(rule.ID, nil))
	l.equal(get(acl.BindingRuleRead(rule.ID, nil)), nil)
	must(acl.AuthMethodDelete("ci", nil))
	l.equal(get(acl.AuthMethodRead("ci", nil)), nil)
}

// logsIn tells whether a new auth method accepts a bearer token.
func (a *agent) logsIn(methodType string, config object, bearer string) bool {
	name := uuid()
	method := &api.ACLAuthMethod{Name: name, Type: methodType, Config: config}
	get(a.ACL().AuthMethodCreate(method, nil))
	rule := &api.ACLBindingRule{AuthMethod: name, BindType: "service", BindName: "web"}
	get(a.ACL().BindingRuleCreate(rule, nil))
	parameters := &api.ACLLoginParams{AuthMethod: name, BearerToken: bearer}
	return errorOf(a.as("").ACL().Login(parameters, nil)) == nil
}

func TestAuthMethodConfigs(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start(withACLs)
	id := newIdentity(false)
	stranger := newIdentity(false)
	now := time.Now().Unix()
	// Each setting reverses the result for its claims.
	for _, c := range []struct {
		setting, claims object
		isAccepted      bool
	}{
		{object{"BoundIssuer": "other"}, object{"iat": now, "iss": "ci"}, false},
		{object{"JWTValidationPubKeys": []string{stranger.public}}, object{"iat": now}, false},
		{object{"BoundAudiences": []string{"a"}}, object{"iat": now, "aud": "a"}, true},
		{object{"ExpirationLeeway": time.Hour}, object{"iat": now - 900}, true},
		{object{"NotBeforeLeeway": time.Hour}, object{"exp": now + 900}, true},
		{object{"ClockSkewLeeway": time.Hour}, object{"exp": now - 900}, true},
	} {
		config := object{"JWTValidationPubKeys": []string{id.public}}
		before := a.logsIn("jwt", config, id.jwt(c.claims))
		maps.Copy(config, c.setting)
		after := a.logsIn("jwt", config, id.jwt(c.claims))
		if after == before || after != c.isAccepted {
			t.Errorf("%v: accepted without it: %v, with it: %v", c.setting, before, after)
		}
	}

	issuer := l.serveIssuer(id)
	bearer := id.jwt(object{"iss": issuer, "iat": now, "exp": now + 900})
	l.equal(a.logsIn("jwt", object{"JWKSURL": issuer, "JWKSCACert": id.certificate}, bearer), true)
	for _, algorithm := range []string{"ES256", "RS256"} {
		l.equal(a.logsIn("jwt", object{
			"OIDCDiscoveryURL": issuer, "OIDCDiscoveryCACert": id.certificate,
			"JWTSupportedAlgs": []string{algorithm},
		}, bearer), algorithm == "ES256")
	}

	reviewer := id.jwt(object{"sub": "reviewer"})
	kubernetes := l.serveTLS(id, func(w http.ResponseWriter, r *http.Request) {
		reply(w, object{
			"metadata": object{"name": "web", "namespace": "shop", "uid": "1"},
			"status": object{
				"authenticated": r.Header.Get("Authorization") == "Bearer "+reviewer,
				"user":          object{"username": "system:serviceaccount:shop:web", "uid": "1"},
			},
		})
	})
	for _, own := range []string{reviewer, bearer} {
		config := object{"Host": kubernetes.URL, "CACert": id.certificate, "ServiceAccountJWT": own}
		l.equal(a.logsIn("kubernetes", config, bearer), own == reviewer)
	}
}
