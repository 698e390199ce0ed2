package clients

import (
	"bytes"
	"io"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
)

func TestKeys(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start()
	kv := a.KV()
	for _, key := range []string{"a/1", "a/b/2", "c"} {
		must(kv.Put(&api.KVPair{Key: key, Flags: 1<<64 - 1}, nil))
	}
	l.equal(get(kv.Keys("a/", "/", nil)), "[a/1 a/b/]")
	l.equal(len(get(kv.List("a/", nil))), 2)
	snapshot := must(io.ReadAll(get(a.Snapshot().Save(nil))))

	old := get(kv.Get("c", nil))
	l.equal(old.Flags, uint64(1<<64-1))
	old.Value = []byte("new")
	l.equal(get(kv.CAS(old, nil)), true)
	l.equal(get(kv.CAS(old, nil)), false)
	l.equal(get(kv.DeleteCAS(old, nil)), false)
	l.equal(get(kv.DeleteCAS(get(kv.Get("c", nil)), nil)), true)
	must(kv.DeleteTree("a/", nil))
	l.equal(get(kv.Keys("", "", nil)), "[]")

	check(a.Snapshot().Restore(nil, bytes.NewReader(snapshot)))
	l.equal(get(kv.Keys("", "", nil)), "[a/1 a/b/2 c]")
}

func TestSessions(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start(object{"session_ttl_min": "1s"})
	create := func(s api.SessionEntry) string { return get(a.Session().Create(&s, nil)) }
	acquire := func(id string) bool {
		return get(a.KV().Acquire(&api.KVPair{Key: "lock", Session: id}, nil))
	}
	// session_ttl_min applies once the new leader has announced it.
	short := &api.SessionEntry{TTL: "1s"}
	l.await(nil, func() any { return errorOf(a.Session().Create(short, nil)) })
	first := create(api.SessionEntry{TTL: "1h"})
	second := create(api.SessionEntry{Behavior: "delete", LockDelay: time.Minute})
	l.equal(get(a.Session().Renew(first, nil)).ID, first)
	l.equal(acquire(first), true)
	l.equal(acquire(second), false)
	l.equal(get(a.KV().Release(&api.KVPair{Key: "lock", Session: first}, nil)), true)
	l.equal(acquire(second), true)
	must(a.Session().Destroy(second, nil))
	l.equal(get(a.KV().Get("lock", nil)), nil)
	l.equal(acquire(first), false)

	check(writeNode(a, &api.CatalogRegistration{Node: "first", Address: "127.0.1.1"}))
	for _, id := range []string{"disk", "load"} {
		check(writeCheck(a, &api.HealthCheck{CheckID: id, Status: "passing"}))
	}
	for _, s := range []api.SessionEntry{
		{NodeChecks: []string{"disk"}},
		{NodeChecks: []string{"load"}, Checks: []string{"disk"}},
		{NodeChecks: []string{"load"}, ServiceChecks: []api.ServiceCheck{{ID: "disk"}}},
	} {
		s.Node = "first"
		create(s)
	}
	l.equal(len(get(a.Session().Node("first", nil))), 3)
	check(writeCheck(a, &api.HealthCheck{CheckID: "disk", Status: "critical"}))
	// Only the first session has neither that check nor a short TTL.
	l.await(1, func() any { return len(get(a.Session().List(nil))) })
	l.equal(get(a.Session().Info(first, nil)).TTL, "1h")

	// A check of the type "session" passes while a session with its SessionName exists.
	alive := &api.HealthCheck{CheckID: "alive", Type: "session", Status: "critical"}
	alive.Definition.SessionName = "monitor"
	check(writeCheck(a, alive))
	create(api.SessionEntry{Name: "monitor", Node: "first", NodeChecks: []string{"alive"}})
	l.await("passing", func() any { return readCheck(a, alive).(*api.HealthCheck).Status })
}

func TestTransactions(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start()
	run := func(verb string, op api.KVTxnOp) (api.TxnResults, error) {
		return a.txn(keyOp(verb, &op))
	}
	key := api.KVTxnOp{Key: "a/1"}
	must(run("check-not-exists", key))
	l.equal(must(run("get-or-empty", key))[0].KV.Key, "a/1")
	key.Index = must(run("set", key))[0].KV.ModifyIndex
	l.refused(errorOf(run("check-not-exists", key)), "exists")
	must(run("check-index", key))
	key.Session = get(a.Session().Create(nil, nil))
	must(run("lock", key))
	l.refused(errorOf(run("check-index", key)), "index")
	must(run("check-session", key))
	must(run("unlock", key))
	l.refused(errorOf(run("check-session", key)), "session")
	l.equal(len(must(run("get-tree", api.KVTxnOp{Key: "a/"}))), 1)
	must(run("delete-tree", api.KVTxnOp{Key: "a/"}))
	must(run("check-not-exists", key))

	check(writeNode(a, &api.CatalogRegistration{Node: "first", Address: "127.0.1.1"}))
	for name, op := range map[string]func(verb string, index uint64) *api.TxnOp{
		"KV": func(verb string, index uint64) *api.TxnOp {
			return keyOp(verb, &api.KVTxnOp{Key: "b", Value: []byte(uuid()), Index: index})
		},
		"Node": func(verb string, index uint64) *api.TxnOp {
			return nodeOp(verb, &api.Node{Node: "b", Address: uuid(), ModifyIndex: index})
		},
		"Service": func(verb string, index uint64) *api.TxnOp {
			s := api.AgentService{ID: "b", Service: "b", Address: uuid(), ModifyIndex: index}
			return serviceOp(verb, &s)
		},
		"Check": func(verb string, index uint64) *api.TxnOp {
			c := api.HealthCheck{Node: "first", CheckID: "b", Notes: uuid(), ModifyIndex: index}
			return checkOp(verb, &c)
		},
	} {
		index := func() uint64 {
			result := must(a.txn(op("get", 0)))[0]
			return convert[map[string]struct{ ModifyIndex uint64 }](result)[name].ModifyIndex
		}
		must(a.txn(op("set", 0)))
		old := index()
		must(a.txn(op("cas", old)))
		l.refused(errorOf(a.txn(op("cas", old))), "stale")
		l.refused(errorOf(a.txn(op("delete-cas", old))), "stale")
		must(a.txn(op("delete-cas", index())))
		must(a.txn(op("cas", 0)))
		must(a.txn(op("delete", 0)))
		l.refused(errorOf(a.txn(op("get", 0))), "exist")
	}
}
