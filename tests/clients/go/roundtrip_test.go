package clients

// For every field of every kind: write an object, read it, change that field, and write it again.
// Objects are JSON trees here, but each write and read passes through the client's structs.

import (
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
)

// A store writes and reads objects of one kind.
type store struct {
	structure reflect.Type
	// write returns the object with the ID that the agent has chosen, which read needs.
	write func(*agent, object) (object, error)
	read  func(*agent, object) object
}

func storeOf[T any](write func(*agent, *T) error, read func(*agent, *T) any) store {
	return store{
		structure: reflect.TypeFor[T](),
		write: func(a *agent, o object) (object, error) {
			value := convert[T](o)
			err := write(a, &value)
			return convert[object](&value), err
		},
		read: func(a *agent, o object) object {
			// Some structs have their MarshalJSON on the pointer.
			key := convert[T](o)
			found := convert[T](read(a, &key))
			return convert[object](&found)
		},
	}
}

type kind struct {
	name string
	// group selects the rows "ITEM in GROUP" of inventory.txt.
	group string
	store
	// seed is the first object. It has many fields, so that the loss of one shows.
	seed string
	// config describes the map Config.
	config reflect.Type
	// fixed are paths that cannot change after the creation, so the second write must fail.
	fixed []string
	// skipped are paths that this read does not return. Other kinds or probes cover them.
	skipped []string
	// derived are paths that the agent computes from others.
	derived []string
	// dns returns the answers that follow from an object, by question.
	dns func(object) map[string]string
}

// A field is one case of the round trip.
type field struct {
	path  []string // Keys in JSON. "0" is the first element of a list, and "wan" that of a map.
	items []string // The inventory's names of the fields on that path.
	leaf  reflect.Type
	value string // A particular value, which is then the last of the items.
}

func (k kind) fields() []field { return k.walk(field{leaf: k.structure}) }

func (k kind) walk(f field) (found []field) {
	path := strings.Join(f.path, ".")
	if slices.Contains(k.skipped, path) {
		return nil
	}
	if path == "Config" && k.config != nil && f.leaf.Kind() == reflect.Map {
		f.leaf = k.config
	}
	f.leaf = indirect(f.leaf)
	step := map[reflect.Kind]string{reflect.Slice: "0", reflect.Map: "wan"}[f.leaf.Kind()]
	if step != "" && indirect(f.leaf.Elem()).Kind() == reflect.Struct {
		return k.walk(field{path: with(f.path, step), items: f.items, leaf: f.leaf.Elem()})
	}
	if f.leaf.Kind() != reflect.Struct || f.leaf == reflect.TypeFor[time.Time]() {
		return k.cases(f)
	}
	for member := range f.leaf.Fields() {
		inner := field{path: f.path, items: f.items, leaf: member.Type}
		key := jsonKey(member.Name, member.Tag)
		if !member.Anonymous {
			inner.path = with(f.path, key)
			inner.items = with(f.items, f.leaf.Name()+"."+member.Name)
		}
		if member.IsExported() && key != "-" {
			found = append(found, k.walk(inner)...)
		}
	}
	return found
}

// cases returns one case for each constant of the field's type, or else the field itself.
func (k kind) cases(f field) (found []field) {
	for _, value := range clientV1().constants(f.leaf.Name()) {
		found = append(found, field{f.path, with(f.items, f.leaf.Name()+"="+value), f.leaf, value})
	}
	if len(found) == 0 {
		return []field{f}
	}
	return found
}

func with(list []string, last string) []string { return append(slices.Clone(list), last) }

func indirect(t reflect.Type) reflect.Type {
	if t.Kind() == reflect.Pointer {
		return t.Elem()
	}
	return t
}

// verdict returns that of the outermost field that is refused or dropped, if there is one.
func (k kind) verdict(f field) verdict {
	for _, item := range f.items {
		if v := lookup(item+" in "+k.group, item); v.class == "refused" || v.isDropped {
			return v
		}
	}
	return verdict{}
}

func convert[T any](from any) (to T) {
	check(json.Unmarshal(must(json.Marshal(from)), &to))
	return to
}

// flatten returns the values of a JSON tree by path, without Go's zero values.
func flatten(tree any) map[string]string {
	all := map[string]string{}
	add := func(key string, inner any) {
		for path, value := range flatten(inner) {
			all[strings.TrimSuffix(key+"."+path, ".")] = value
		}
	}
	switch tree := tree.(type) {
	case object:
		for key, inner := range tree {
			add(key, inner)
		}
	case []any:
		for i, inner := range tree {
			add(fmt.Sprint(i), inner)
		}
	default:
		if !slices.Contains([]any{nil, "", false, 0.0, "0s", "0001-01-01T00:00:00Z"}, tree) {
			all[""] = string(must(json.Marshal(tree)))
		}
	}
	return all
}

// edit calls a function with the object at a path, and creates what is missing on the way.
func edit(tree any, path []string, change func(object)) any {
	if len(path) > 0 && path[0] == "0" {
		list, _ := tree.([]any)
		if len(list) == 0 {
			list = []any{nil}
		}
		list[0] = edit(list[0], path[1:], change)
		return list
	}
	parent, _ := tree.(object)
	if parent == nil {
		parent = object{}
	}
	if len(path) == 0 {
		change(parent)
	} else {
		parent[path[0]] = edit(parent[path[0]], path[1:], change)
	}
	return parent
}

// another returns a value of a type that differs from the old value.
func another(t reflect.Type, old any) any {
	switch {
	case t == reflect.TypeFor[time.Time]():
		return time.Now().Add(time.Hour).UTC().Format(time.RFC3339)
	case t == reflect.TypeFor[[]byte]():
		return []byte("changed\x00\xff")
	case t == reflect.TypeFor[time.Duration]():
		return 7 * time.Second
	case t.Name() == "ReadableDuration":
		return "7s"
	}
	switch t.Kind() {
	case reflect.Bool:
		return old != true
	case reflect.String, reflect.Interface:
		return "changed-" + uuid()[:8]
	case reflect.Slice:
		return []any{another(t.Elem(), nil)}
	case reflect.Map:
		return object{"changed": another(t.Elem(), nil)}
	default:
		number, _ := old.(float64)
		return number + 1
	}
}

// A trip is the run of one case.
type trip struct {
	*lab
	kind
	agent     *agent
	variables map[string]string
}

// parse reads the members of a JSON object, and fills in variables such as $name.
func (r trip) parse(members string) object {
	members = strings.ReplaceAll(members, "$uuid", uuid())
	for name, value := range r.variables {
		members = strings.ReplaceAll(members, name, strings.ReplaceAll(value, "\n", `\n`))
	}
	return convert[object](json.RawMessage("{" + members + "}"))
}

func (r trip) change(old object, f field) object {
	last := len(f.path) - 1
	item := f.items[len(f.items)-1]
	return convert[object](edit(convert[object](old), f.path[:last], func(parent object) {
		parent[f.path[last]] = another(f.leaf, parent[f.path[last]])
		if f.value != "" {
			parent[f.path[last]] = f.value
		}
		maps.Copy(parent, r.parse(examples[item]))
		maps.Copy(parent, r.parse(examples[item+" in "+r.name]))
	}))
}

// save writes an object, and returns what is then read.
func (r trip) save(o object) object { return r.read(r.agent, must(r.write(r.agent, o))) }

// differences compares two objects, except for the fields that the agent sets.
func (r trip) differences(got, want map[string]string) (found []string) {
	derived := append([]string{"CreateIndex", "ModifyIndex", "Hash", "ContentHash"}, r.derived...)
	paths := maps.Clone(got)
	maps.Copy(paths, want)
	for _, path := range sortedKeys(paths) {
		if got[path] != want[path] && !slices.Contains(derived, path) {
			found = append(found, fmt.Sprintf("%s is <%s>, want <%s>", path, got[path], want[path]))
		}
	}
	return found
}

func (r trip) expect(step string, got, want object) {
	r.Helper()
	if found := r.differences(flatten(got), flatten(want)); len(found) > 0 {
		r.Fatalf("after %s: %s", step, strings.Join(found, "; "))
	}
	if r.dns != nil {
		for question, answer := range r.dns(want) {
			if got := r.agent.dig(question); got != answer {
				r.Errorf("after %s: %s in DNS is <%s>, want <%s>", step, question, got, answer)
			}
		}
	}
}

func (r trip) unchanged() {
	seed := r.parse(r.seed)
	first := r.save(seed)
	// The agent may add defaults to the seed, but must lose nothing.
	want := flatten(first)
	maps.Copy(want, flatten(seed))
	r.equal(r.differences(flatten(first), want), "[]")
	r.expect("writing it back", r.save(first), first)
}

func (r trip) changed(f field) {
	first := r.save(r.parse(r.seed))
	second := r.change(first, f)
	if f.value == "" && maps.Equal(flatten(first), flatten(second)) {
		r.Fatal("the example changes nothing")
	}
	switch v := r.verdict(f); {
	case v.class == "refused" || slices.Contains(r.fixed, strings.Join(f.path, ".")):
		r.refused(errorOf(r.write(r.agent, second)), "")
		r.expect("the refusal", r.read(r.agent, first), first)
		item := f.items[len(f.items)-1]
		if strings.HasSuffix(item, "Namespace") || strings.HasSuffix(item, "Partition") {
			if lookup(item).class == "refused" {
				f.value = "default"
				must(r.write(r.agent, r.change(first, f)))
			}
		}
	case v.isDropped:
		r.expect("the change", r.save(second), first)
	default:
		r.expect("the change", r.save(second), second)
		r.expect("undoing the change", r.save(first), first)
	}
}

func TestRoundTrip(t *testing.T) {
	t.Parallel()
	for _, k := range kinds {
		t.Run(k.name, func(t *testing.T) {
			l := newLab(t)
			defer l.finish()
			a := l.start(withACLs)
			variables := fixtures(l, a)
			run := func(name string, test func(trip)) {
				t.Run(name, func(t *testing.T) {
					own := &lab{T: t}
					defer own.finish()
					variables["$name"] = "n" + uuid()[:8]
					test(trip{own, k, a, variables})
				})
			}
			run("unchanged", trip.unchanged)
			for _, f := range k.fields() {
				name := strings.TrimSuffix(strings.Join(f.path, ".")+"="+f.value, "=")
				run(name, func(r trip) { r.changed(f) })
			}
		})
	}
}
