package clients

// How the client writes and reads each kind of object.

import (
	"fmt"

	"github.com/hashicorp/consul/api"
)

// renamed copies a field that has one name in reads and another in writes.
func renamed(value any, from, to string) object {
	o := convert[object](value)
	o[to] = o[from]
	return o
}

var agentServices = storeOf(
	func(a *agent, s *api.AgentServiceRegistration) error { return a.Agent().ServiceRegister(s) },
	func(a *agent, s *api.AgentServiceRegistration) any {
		return renamed(get(a.Agent().Service(s.ID, nil)), "Service", "Name")
	})

func writeAgentCheck(a *agent, c *api.AgentCheckRegistration) error {
	c.TTL = "1h"
	return a.Agent().CheckRegister(c)
}

func readAgentCheck(a *agent, c *api.AgentCheckRegistration) any {
	found := renamed(must(a.Agent().Checks())[c.ID], "CheckID", "ID")
	delete(found, "CheckID")
	return found
}

func writeNode(a *agent, r *api.CatalogRegistration) error {
	return errorOf(a.Catalog().Register(r, nil))
}

func readNode(a *agent, r *api.CatalogRegistration) any {
	return renamed(get(a.Catalog().Node(r.Node, nil)).Node, "Meta", "NodeMeta")
}

func writeService(a *agent, s *api.AgentService) error {
	return writeNode(a, &api.CatalogRegistration{Node: "first", SkipNodeUpdate: true, Service: s})
}

func readService(a *agent, s *api.AgentService) any {
	for _, entry := range get(a.Health().Service(s.Service, "", false, nil)) {
		if entry.Service.ID == s.ID {
			return entry.Service
		}
	}
	return nil
}

func writeCheck(a *agent, c *api.HealthCheck) error {
	all := api.HealthChecks{c}
	return writeNode(a, &api.CatalogRegistration{Node: "first", SkipNodeUpdate: true, Checks: all})
}

func readCheck(a *agent, c *api.HealthCheck) any {
	options := &api.QueryOptions{Filter: fmt.Sprintf("CheckID == %q", c.CheckID)}
	return get(a.Health().Node("first", options))[0]
}

var singleChecks = storeOf(
	func(a *agent, c *api.AgentCheck) error {
		return writeNode(a, &api.CatalogRegistration{Node: "first", SkipNodeUpdate: true, Check: c})
	},
	func(a *agent, c *api.AgentCheck) any {
		return readCheck(a, &api.HealthCheck{CheckID: c.CheckID})
	})

// txn runs a transaction, and returns a rollback as an error.
func (a *agent) txn(ops ...*api.TxnOp) (api.TxnResults, error) {
	isDone, response, _, err := a.Txn().Txn(ops, nil)
	if err != nil {
		return nil, err
	}
	if !isDone {
		return nil, fmt.Errorf("rolled back: %s", response.Errors[0].What)
	}
	return response.Results, nil
}

func nodeOp(verb string, n *api.Node) *api.TxnOp {
	return &api.TxnOp{Node: &api.NodeTxnOp{Verb: api.NodeOp(verb), Node: *n}}
}

func serviceOp(verb string, s *api.AgentService) *api.TxnOp {
	op := api.ServiceTxnOp{Verb: api.ServiceOp(verb), Node: "first", Service: *s}
	return &api.TxnOp{Service: &op}
}

func checkOp(verb string, c *api.HealthCheck) *api.TxnOp {
	return &api.TxnOp{Check: &api.CheckTxnOp{Verb: api.CheckOp(verb), Check: *c}}
}

func keyOp(verb string, op *api.KVTxnOp) *api.TxnOp {
	own := *op
	own.Verb = api.KVOp(verb)
	return &api.TxnOp{KV: &own}
}

func txnStore[T any](result string, op func(string, *T) *api.TxnOp) store {
	return storeOf(
		func(a *agent, v *T) error { return errorOf(a.txn(op("set", v))) },
		func(a *agent, v *T) any { return convert[object](must(a.txn(op("get", v)))[0])[result] })
}

var (
	txnNodes    = txnStore("Node", nodeOp)
	txnServices = txnStore("Service", serviceOp)
	txnChecks   = txnStore("Check", checkOp)
	txnKeys     = txnStore("KV", keyOp)
)

var keys = storeOf(
	func(a *agent, p *api.KVPair) error { return errorOf(a.KV().Put(p, nil)) },
	func(a *agent, p *api.KVPair) any { return get(a.KV().Get(p.Key, nil)) })

// A session cannot be changed, so each write creates one.
var sessions = storeOf(
	func(a *agent, s *api.SessionEntry) (err error) {
		s.ID, _, err = a.Session().Create(s, nil)
		return err
	},
	func(a *agent, s *api.SessionEntry) any { return get(a.Session().Info(s.ID, nil)) })

var coordinates = storeOf(
	func(a *agent, c *api.CoordinateEntry) error { return errorOf(a.Coordinate().Update(c, nil)) },
	func(a *agent, c *api.CoordinateEntry) any { return get(a.Coordinate().Node(c.Node, nil))[0] })

var queries = storeOf(
	func(a *agent, q *api.PreparedQueryDefinition) (err error) {
		if q.ID != "" {
			return errorOf(a.PreparedQuery().Update(q, nil))
		}
		q.ID, _, err = a.PreparedQuery().Create(q, nil)
		return err
	},
	func(a *agent, q *api.PreparedQueryDefinition) any {
		return get(a.PreparedQuery().Get(q.ID, nil))[0]
	})

// aclStore creates a record if its field `id` is empty, and updates it otherwise.
func aclStore[T any](
	id string,
	create, update func(*api.ACL, *T, *api.WriteOptions) (*T, *api.WriteMeta, error),
	read func(*api.ACL, string, *api.QueryOptions) (*T, *api.QueryMeta, error),
) store {
	idOf := func(record *T) string { return convert[object](record)[id].(string) }
	return storeOf(
		func(a *agent, record *T) error {
			if idOf(record) != "" {
				return errorOf(update(a.ACL(), record, nil))
			}
			*record = *get(create(a.ACL(), record, nil))
			return nil
		},
		func(a *agent, record *T) any { return get(read(a.ACL(), idOf(record), nil)) })
}

type acl = *api.ACL

var (
	policies     = aclStore("ID", acl.PolicyCreate, acl.PolicyUpdate, acl.PolicyRead)
	roles        = aclStore("ID", acl.RoleCreate, acl.RoleUpdate, acl.RoleRead)
	tokens       = aclStore("AccessorID", acl.TokenCreate, acl.TokenUpdate, acl.TokenRead)
	methods      = aclStore("Name", acl.AuthMethodCreate, acl.AuthMethodUpdate, acl.AuthMethodRead)
	bindingRules = aclStore("ID", acl.BindingRuleCreate, acl.BindingRuleUpdate, acl.BindingRuleRead)
)

var legacyTokens = storeOf(
	func(a *agent, e *api.ACLEntry) error { return errorOf(a.ACL().Update(e, nil)) },
	func(a *agent, e *api.ACLEntry) any { return get(a.ACL().Info(e.ID, nil)) })

var intentionsByID = storeOf(
	func(a *agent, i *api.Intention) (err error) {
		if i.ID != "" {
			return errorOf(a.Connect().IntentionUpdate(i, nil))
		}
		i.ID, _, err = a.Connect().IntentionCreate(i, nil)
		return err
	},
	func(a *agent, i *api.Intention) any { return get(a.Connect().IntentionGet(i.ID, nil)) })

var intentionsByName = storeOf(
	func(a *agent, i *api.Intention) error { return errorOf(a.Connect().IntentionUpsert(i, nil)) },
	func(a *agent, i *api.Intention) any {
		return get(a.Connect().IntentionGetExact(i.SourceName, i.DestinationName, nil))
	})

func entries[T any]() store {
	return storeOf(
		func(a *agent, e *T) error {
			return errorOf(a.ConfigEntries().Set(any(e).(api.ConfigEntry), nil))
		},
		func(a *agent, e *T) any {
			entry := any(e).(api.ConfigEntry)
			return get(a.ConfigEntries().Get(entry.GetKind(), entry.GetName(), nil))
		})
}

var authorities = storeOf(
	func(a *agent, c *api.CAConfig) error {
		// The index would make the write a check-and-set, which TestCA covers.
		c.ModifyIndex = 0
		return errorOf(a.Connect().CASetConfig(c, nil))
	},
	func(a *agent, _ *api.CAConfig) any { return get(a.Connect().CAGetConfig(nil)) })

var autopilot = storeOf(
	func(a *agent, c *api.AutopilotConfiguration) error {
		return a.Operator().AutopilotSetConfiguration(c, nil)
	},
	func(a *agent, _ *api.AutopilotConfiguration) any {
		return must(a.Operator().AutopilotGetConfiguration(nil))
	})
