package clients

// The kinds of objects for the round trip.

import (
	"fmt"
	"reflect"

	"github.com/hashicorp/consul/api"
)

// fixtures creates what the objects refer to, and returns the variables of seeds and examples.
func fixtures(l *lab, a *agent) map[string]string {
	id := newIdentity(false)
	authority := newIdentity(true)
	variables := map[string]string{
		"$certificate": id.certificate, "$public": id.public, "$issuer": l.serveIssuer(id),
		"$root": authority.certificate, "$private": authority.private,
		"$otherKey": authority.public, "$jwt": id.jwt(object{"sub": "first"}),
		"$otherJWT": id.jwt(object{"sub": "second"}),
		"$session":  get(a.Session().Create(nil, nil)),
	}
	// DNS uses the default token.
	must(a.Agent().UpdateDefaultACLToken(managementToken, nil))
	for _, name := range []string{"first", "second"} {
		variables["$policy-"+name] = get(a.ACL().PolicyCreate(&api.ACLPolicy{Name: name}, nil)).ID
		variables["$role-"+name] = get(a.ACL().RoleCreate(&api.ACLRole{Name: name}, nil)).ID
		get(a.ACL().AuthMethodCreate(&api.ACLAuthMethod{Name: name, Type: "jwt", Config: object{
			"JWTValidationPubKeys": []string{id.public}, "ClaimMappings": object{"sub": "name"},
		}}, nil))
		check(a.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: name}))
		must(a.Catalog().Register(&api.CatalogRegistration{
			Node: name, Address: "127.0.1.1", Service: &api.AgentService{Service: "db"},
			Checks: api.HealthChecks{
				{CheckID: "disk", Status: "passing"}, {CheckID: "load", Status: "passing"},
			},
		}, nil))
	}
	return variables
}

// examples has the changes for which a generated value would be invalid. Some fields are only
// valid together with a neighbour.
var examples = map[string]string{
	"AgentServiceRegistration.Address": `"Address": "127.0.2.2"`,
	"AgentService.Address":             `"Address": "127.0.2.2"`,
	"CatalogRegistration.Address":      `"Address": "127.0.2.2"`,
	"Node.Address":                     `"Address": "127.0.2.2"`,
	"CatalogRegistration.ID":           `"ID": "$uuid"`,
	"Node.ID":                          `"ID": "$uuid"`,

	"Upstream.LocalBindSocketPath": `"LocalBindPort": 0, "LocalBindAddress": ""`,
	"Upstream.LocalBindSocketMode": `"LocalBindSocketMode": "0600"`,
	"ExposePath.Protocol":          `"Protocol": "http2"`,
	"ServiceConfigEntry.Protocol":  `"Protocol": "http"`,
	"UpstreamConfig.Protocol":      `"Protocol": "http"`,

	"UpstreamConfig.BalanceOutboundConnections":    `"BalanceOutboundConnections": "exact_balance"`,
	"ServiceConfigEntry.BalanceInboundConnections": `"BalanceInboundConnections": "exact_balance"`,

	"AgentCheck.Status":                `"Status": "warning"`,
	"HealthCheck.Status":               `"Status": "warning"`,
	"AgentCheck.ServiceID":             `"ServiceID": "db"`,
	"HealthCheck.ServiceID":            `"ServiceID": "db"`,
	"HealthCheck.Node in txn-check":    `"Node": "second"`,
	"AgentCheckRegistration.ServiceID": `"ServiceID": "second"`,
	"CoordinateEntry.Node":             `"Node": "second"`,
	"Coordinate.Vec":                   `"Vec": [0, 0, 0, 0, 0, 0, 0, 0.5]`,

	"SessionEntry.Node":       `"Node": "second"`,
	"SessionEntry.Behavior":   `"Behavior": "release"`,
	"SessionEntry.TTL":        `"TTL": "2h"`,
	"SessionEntry.Checks":     `"Checks": ["load"]`,
	"SessionEntry.NodeChecks": `"NodeChecks": ["load"]`,
	"ServiceCheck.ID":         `"ID": "disk"`,

	"PreparedQueryDefinition.Session": `"Session": "$session"`,
	"PreparedQueryDefinition.Token":   `"Token": "` + managementToken + `"`,
	"QueryDNSOptions.TTL":             `"TTL": "7s"`,
	"QueryTemplate.Type":              `"Type": "name_prefix_match"`,

	"ACLPolicy.Rules":                 `"Rules": "# Why.\nnode \"a\" { policy = \"write\" }\n"`,
	"ACLToken.SecretID":               `"SecretID": "$uuid"`,
	"ACLEntry.Rules":                  `"Rules": "operator = \"write\""`,
	"ACLLink.ID in token":             `"ID": "$policy-second", "Name": "second"`,
	"ACLLink.ID in token-with-role":   `"ID": "$role-second", "Name": "second"`,
	"ACLLink.ID in role":              `"ID": "$policy-second", "Name": "second"`,
	"ACLTemplatedPolicy.TemplateName": `"TemplateName": "builtin/node"`,
	"ACLAuthMethod.MaxTokenTTL":       `"MaxTokenTTL": "720h0m0s"`,
	"ACLAuthMethod.TokenLocality":     `"TokenLocality": "global"`,
	"ACLBindingRule.AuthMethod":       `"AuthMethod": "second"`,
	"ACLBindingRule.Selector":         `"Selector": "value.name == other"`,
	"ACLBindingRule.BindName":         `"BindName": "builtin/node"`,
	"BindingRuleBindType=service":     `"BindName": "web", "BindVars": null`,
	"BindingRuleBindType=node":        `"BindName": "web", "BindVars": null`,
	"BindingRuleBindType=role":        `"BindName": "web", "BindVars": null`,
	"BindingRuleBindType=policy":      `"BindName": "web", "BindVars": null`,

	"OIDCAuthMethodConfig.JWTSupportedAlgs":     `"JWTSupportedAlgs": ["ES256", "RS256"]`,
	"OIDCAuthMethodConfig.JWTValidationPubKeys": `"JWTValidationPubKeys": ["$otherKey"]`,
	"OIDCAuthMethodConfig.JWKSURL":              keySet,
	"OIDCAuthMethodConfig.JWKSCACert":           keySet,
	"OIDCAuthMethodConfig.OIDCDiscoveryURL":     discovery,
	"OIDCAuthMethodConfig.OIDCDiscoveryCACert":  discovery,

	"KubernetesAuthMethodConfig.Host":              `"Host": "$issuer/other"`,
	"KubernetesAuthMethodConfig.CACert":            `"CACert": "$certificate$root"`,
	"KubernetesAuthMethodConfig.ServiceAccountJWT": `"ServiceAccountJWT": "$otherJWT"`,

	"CommonCAProviderConfig.LeafCertTTL":         `"LeafCertTTL": "48h"`,
	"CommonCAProviderConfig.RootCertTTL":         `"RootCertTTL": "50000h"`,
	"ConsulCAProviderConfig.IntermediateCertTTL": `"IntermediateCertTTL": "9000h"`,
	"ConsulCAProviderConfig.RootCert":            ownCA,
	"ConsulCAProviderConfig.PrivateKey":          ownCA,
}

const (
	keySet    = `"JWTValidationPubKeys": null, "JWKSURL": "$issuer", "JWKSCACert": "$certificate"`
	discovery = `"JWTValidationPubKeys": null, "OIDCDiscoveryURL": "$issuer",
		"OIDCDiscoveryCACert": "$certificate"`
	ownCA = `"RootCert": "$root", "PrivateKey": "$private"`

	serviceSeed = `"Tags": ["b", "a"], "Address": "127.0.2.1", "Port": 80, "Meta": {"team": "blue"},
		"TaggedAddresses": {"wan": {"Address": "127.0.3.1", "Port": 8080}},
		"Weights": {"Passing": 5, "Warning": 2}, "Locality": {"Region": "north", "Zone": "a"}`
	portsSeed = `"Ports": [{"Name": "admin", "Port": 90},
		{"Name": "http", "Port": 80, "Default": true}]`
	exposeSeed = `"Expose": {"Paths": [
		{"ListenerPort": 7000, "Path": "/health", "LocalPathPort": 80, "Protocol": "http"}]}`
	proxySeed = `"Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web",
		"LocalServicePort": 8080, "Config": {"bind_port": 81, "list": ["a", "b"]},
		"Upstreams": [
			{"DestinationType": "service", "DestinationName": "db", "LocalBindPort": 5432},
			{"DestinationType": "prepared_query", "DestinationName": "near", "LocalBindPort": 6000}
		], ` + exposeSeed + `}`
	nodeSeed = `"ID": "$uuid", "Node": "$name", "Address": "127.0.2.1",
		"TaggedAddresses": {"wan": "127.0.3.1"}, "Locality": {"Region": "north", "Zone": "a"}`
	checkSeed = `"Node": "first", "CheckID": "$name", "Name": "Ping", "Status": "passing",
		"Notes": "notes", "Output": "output", "Type": "http", "Definition": {"Interval": "10s",
		"HTTP": "http://web.invalid", "Header": {"A": ["b", "c"]}, "Timeout": "1s"}`
	grantsSeed = `"Description": "text", "Policies": [{"ID": "$policy-first"}],
		"ServiceIdentities": [{"ServiceName": "web", "Datacenters": ["dc1"]}],
		"NodeIdentities": [{"NodeName": "one", "Datacenter": "dc1"}], "TemplatedPolicies": [
			{"TemplateName": "builtin/service", "TemplateVariables": {"Name": "db"}}]`
	methodSeed = `"Name": "$name", "DisplayName": "CI", "Description": "text",
		"MaxTokenTTL": "1h0m0s", "TokenLocality": "local"`
	intentionSeed = `"SourceName": "web", "DestinationName": "$name", "Action": "allow",
		"Description": "text", "SourceType": "consul"`
)

var (
	// An agent never shows the definition of a check, and shows a sidecar as a service of its own.
	unreadable = []string{"Check", "Checks", "Connect.SidecarService"}
	// The agent copies Address and Port into these.
	addressCopies = expand("TaggedAddresses.{lan wan}_ipv4.{Address Port}")
	// A proxy cannot be native, and a service cannot have two default ports.
	fixedInProxy   = []string{"Connect.Native"}
	fixedInService = []string{"Ports.0.Default"}
	fixedInToken   = []string{
		"AccessorID", "SecretID", "Local", "AuthMethod", "ExpirationTTL", "ExpirationTime",
	}
)

var kinds = []kind{
	{
		name: "agent-service", store: agentServices, dns: agentServiceAnswers,
		derived: addressCopies,
		seed:    `"ID": "$name", "Name": "$name", ` + serviceSeed + "," + portsSeed,
		skipped: append([]string{"Kind", "Proxy", "Port"}, unreadable...), fixed: fixedInService,
	},
	{
		name: "agent-proxy", store: agentServices, dns: agentServiceAnswers,
		derived: addressCopies,
		seed:    `"ID": "$name", "Name": "$name", ` + serviceSeed + "," + proxySeed,
		skipped: with(unreadable, "Ports"), fixed: fixedInProxy,
	},
	{
		name: "agent-check", store: storeOf(writeAgentCheck, readAgentCheck),
		seed:    `"ID": "$name", "Name": "Heartbeat", "Notes": "notes", "ServiceID": "first"`,
		skipped: checkDefinition(),
	},
	{
		name: "catalog-node", group: "catalog", store: storeOf(writeNode, readNode),
		seed: nodeSeed + `, "NodeMeta": {"rack": "a"}`, dns: nodeAnswers,
		skipped: []string{"Service", "Check", "Checks", "SkipNodeUpdate"},
		fixed:   []string{"Datacenter"},
	},
	{
		name: "catalog-service", group: "catalog", store: storeOf(writeService, readService),
		seed: `"ID": "$name", "Service": "$name", ` + serviceSeed + "," + portsSeed,
		dns:  serviceAnswers, fixed: fixedInService,
		skipped: append([]string{"Kind", "Proxy", "Port"}, unreadable...),
	},
	{
		name: "catalog-proxy", group: "catalog", store: storeOf(writeService, readService),
		seed: `"ID": "$name", "Service": "$name", ` + serviceSeed + "," + proxySeed,
		dns:  serviceAnswers, skipped: with(unreadable, "Ports"), fixed: fixedInProxy,
	},
	{
		name: "catalog-check", group: "catalog", store: singleChecks,
		seed: checkSeed, derived: []string{"ServiceName"}, fixed: []string{"Node"},
	},
	{
		name: "catalog-checks", group: "catalog", store: storeOf(writeCheck, readCheck),
		seed: checkSeed, derived: []string{"ServiceName"}, fixed: []string{"Node"},
	},
	{
		name: "txn-node", group: "catalog", store: txnNodes, dns: nodeAnswers,
		seed: nodeSeed + `, "Meta": {"rack": "a"}`, fixed: []string{"Datacenter"},
	},
	{
		name: "txn-service", group: "catalog", store: txnServices, dns: serviceAnswers,
		seed:    `"ID": "$name", "Service": "$name", ` + serviceSeed + "," + proxySeed,
		skipped: with(unreadable, "Ports"), fixed: fixedInProxy,
	},
	{
		name: "txn-check", group: "catalog", store: txnChecks,
		seed: checkSeed, derived: []string{"ServiceName"},
	},
	{
		name: "txn-key", store: txnKeys, seed: `"Key": "$name/a b", "Value": "AAE=", "Flags": 3`,
		skipped: []string{"Verb", "Index", "Session"},
	},
	{
		name: "key", store: keys, seed: `"Key": "$name/a b", "Value": "AAE=", "Flags": 3`,
		skipped: []string{"LockIndex", "Session", "Namespace", "Partition"},
	},
	{
		name: "session", store: sessions, derived: []string{"ID"},
		seed: `"Name": "$name", "Node": "first", "LockDelay": 2000000000, "Behavior": "delete",
			"TTL": "1h", "NodeChecks": ["disk"], "ServiceChecks": [{"ID": "load"}]`,
	},
	{
		name: "coordinate", store: coordinates,
		seed: `"Node": "first", "Coord": {"Vec": [0.25, 0, 0, 0, 0, 0, 0, 0], "Error": 0.25,
			"Adjustment": 0.125, "Height": 0.5}`,
	},
	{
		name: "query", store: queries, fixed: []string{"ID"},
		seed: `"Name": "$name", "DNS": {"TTL": "5s"}, "Service": {"Service": "db", "Near": "_agent",
			"OnlyPassing": true, "IgnoreCheckIDs": ["disk"], "Tags": ["b", "!a"],
			"NodeMeta": {"rack": "a"}, "ServiceMeta": {"team": "blue"}}`,
	},
	{
		name: "policy", store: policies, fixed: []string{"ID"},
		seed: `"Name": "$name", "Description": "text", "Rules": "operator = \"read\"",
			"Datacenters": ["dc2", "dc1"]`,
	},
	{
		name: "role", group: "updates", store: roles, fixed: []string{"ID"},
		seed: `"Name": "$name", ` + grantsSeed,
	},
	{
		name: "token", group: "updates", store: tokens, fixed: fixedInToken,
		seed: grantsSeed, skipped: []string{"Roles"},
	},
	{
		name: "token-with-role", group: "updates", store: tokens, fixed: fixedInToken,
		seed:    `"Roles": [{"ID": "$role-first"}], "ExpirationTTL": 7200000000000, ` + grantsSeed,
		skipped: []string{"Policies"}, derived: []string{"ExpirationTTL"},
	},
	{
		name: "jwt-method", store: methods, fixed: []string{"Type"},
		config: reflect.TypeFor[api.OIDCAuthMethodConfig](),
		seed: methodSeed + `, "Type": "jwt", "Config": {"JWTValidationPubKeys": ["$public"],
			"BoundAudiences": ["quorate"], "ClaimMappings": {"sub": "name"}}`,
		// These belong to the type oidc.
		skipped: prefixed("Config.", []string{
			"OIDCClientID", "OIDCClientSecret", "OIDCClientUsePKCE", "OIDCScopes", "OIDCACRValues",
			"AllowedRedirectURIs", "VerboseOIDCLogging",
		}),
	},
	{
		name: "kubernetes-method", store: methods, fixed: []string{"Type"},
		config: reflect.TypeFor[api.KubernetesAuthMethodConfig](),
		seed: methodSeed + `, "Type": "kubernetes",
			"Config": {"Host": "$issuer", "CACert": "$certificate", "ServiceAccountJWT": "$jwt"}`,
	},
	{
		name: "binding-rule", store: bindingRules, fixed: []string{"ID", "AuthMethod"},
		seed: `"Description": "text", "AuthMethod": "first", "Selector": "value.name == web",
			"BindType": "templated-policy", "BindName": "builtin/service",
			"BindVars": {"Name": "${value.name}"}`,
	},
	{
		// A management token cannot be changed back. TestLegacyTokens has the one direction.
		name: "legacy-token", store: legacyTokens, skipped: []string{"Type"},
		seed: `"ID": "$uuid", "Name": "$name", "Type": "client", "Rules": "operator = \"read\""`,
	},
	{
		name: "intention-by-id", store: intentionsByID, fixed: []string{"ID"},
		seed: intentionSeed + `, "Meta": {"team": "blue"}`, derived: []string{"UpdatedAt"},
	},
	{
		name: "intention-by-name", store: intentionsByName,
		seed: intentionSeed, derived: []string{"ID", "CreatedAt", "UpdatedAt"},
	},
	{
		name: "service-intentions", store: entries[api.ServiceIntentionsConfigEntry](),
		fixed: []string{"Kind"},
		seed: `"Kind": "service-intentions", "Name": "$name", "Meta": {"team": "blue"}, "Sources": [
			{"Name": "web", "Action": "allow", "Description": "text"},
			{"Name": "api", "Action": "deny"}, {"Name": "*", "Action": "deny"}]`,
	},
	{
		name: "service-defaults", store: entries[api.ServiceConfigEntry](), fixed: []string{"Kind"},
		seed: `"Kind": "service-defaults", "Name": "$name", "Protocol": "tcp", "Meta": {"a": "b"},
			"MaxInboundConnections": 9, "UpstreamConfig": {"Defaults": {"ConnectTimeoutMs": 500},
			"Overrides": [{"Name": "db", "Limits": {"MaxConnections": 5}}]}, ` + exposeSeed,
	},
	{
		name: "proxy-defaults", store: entries[api.ProxyConfigEntry](),
		fixed: []string{"Kind", "Name"},
		seed: `"Kind": "proxy-defaults", "Name": "global", "Meta": {"team": "blue"},
			"Config": {"local_connect_timeout_ms": 500, "list": ["a", "b"]}, ` + exposeSeed,
	},
	{
		name: "ca", store: authorities, config: reflect.TypeFor[api.ConsulCAProviderConfig](),
		seed:  `"Provider": "consul", "Config": {"LeafCertTTL": "24h"}`,
		fixed: []string{"Provider"},
	},
	{
		name: "own-ca", store: authorities, config: reflect.TypeFor[api.CommonCAProviderConfig](),
		seed:  `"Provider": "consul", "Config": {"LeafCertTTL": "24h", ` + ownCA + `}`,
		fixed: []string{"Provider"},
	},
	{
		name: "autopilot", store: autopilot,
		seed: `"CleanupDeadServers": true, "LastContactThreshold": "1s", "MaxTrailingLogs": 100,
			"MinQuorum": 3, "ServerStabilizationTime": "5s"`,
	},
}

// checkDefinition returns the fields of a check that an agent does not show. TestChecks has them.
func checkDefinition() (keys []string) {
	for field := range reflect.TypeFor[api.AgentServiceCheck]().Fields() {
		if field.Name != "Name" && field.Name != "Notes" {
			keys = append(keys, jsonKey(field.Name, field.Tag))
		}
	}
	return keys
}

func nodeAnswers(o object) map[string]string {
	return map[string]string{fmt.Sprint("A ", o["Node"], ".node"): o["Address"].(string)}
}

func serviceAnswers(o object) map[string]string {
	s := convert[api.AgentService](o)
	name := s.Service + ".service"
	answers := map[string]string{
		"A " + name:   s.Address,
		"SRV " + name: fmt.Sprint(s.Weights.Passing, s.Port),
		"A a." + name: "",
	}
	for _, tag := range s.Tags {
		answers["A "+tag+"."+name] = s.Address
	}
	for _, port := range s.Ports {
		answers["SRV "+name+"."+port.Name+".port"] = fmt.Sprint(s.Weights.Passing, port.Port)
	}
	return answers
}

func agentServiceAnswers(o object) map[string]string {
	return serviceAnswers(renamed(o, "Name", "Service"))
}
