package clients

import (
	"go/types"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"
)

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }

// items returns all that needs a verdict. What is inside a refused item needs none.
func (s *source) items(t *testing.T) map[string]bool {
	all := map[string]bool{}
	enter := func(item string) bool {
		isNew := !all[item]
		all[item] = true
		return isNew && lookup(item).class != "refused"
	}
	var addType func(types.Type)
	addType = func(of types.Type) {
		for _, value := range s.constants(typeName(of)) {
			enter(typeName(of) + "=" + value)
		}
		for _, field := range s.fields(of) {
			if enter(field.item) {
				for _, inner := range field.types {
					addType(inner)
				}
			}
		}
	}
	for _, input := range s.shared {
		enter(input)
	}
	for name, r := range s.routes {
		if !enter(name) {
			continue
		}
		for _, input := range r.inputs {
			enter(name + " " + input)
		}
		for _, body := range r.bodies {
			isDescribed := untyped[name] != nil || typeName(body) == "ConfigEntry"
			if types.IsInterface(element(body)) && !isDescribed {
				t.Errorf("the body of %s has no type; name its struct in `untyped`", name)
			}
			addType(body)
		}
	}
	for kind, entry := range s.entries {
		if enter("kind " + kind) {
			addType(entry)
		}
	}
	return all
}

func TestInventory(t *testing.T) {
	known := clientV1().items(t)
	maps.Copy(known, clientV2().items(t))
	counts := map[string]int{}
	for _, item := range sortedKeys(known) {
		counts[lookup(item).class]++
		if lookup(item).class == "" {
			t.Errorf("inventory.txt lacks: %s", item)
		}
	}
	t.Logf("%d items: %v", len(known), counts)

	generated := generatedItems()
	var tests string
	for _, name := range must(filepath.Glob("*_test.go")) {
		tests += string(must(os.ReadFile(name)))
	}
	for _, item := range sortedKeys(table()) {
		switch v := lookup(item); {
		case !known[item] && !generated[item]:
			t.Errorf("the client cannot send: %s", item)
		case v.test != "":
			// The test itself fails if it does not send the item. See lab.finish.
			if !strings.Contains(tests, "func "+v.test+"(t *testing.T) {\n\tl := newLab(t)") {
				t.Errorf("%s: there is no probe %s", item, v.test)
			}
		case v.file != "":
			words := strings.Fields(string(must(os.ReadFile("../../../" + v.file))))
			if !strings.Contains(strings.Join(words, " "), v.quote) {
				t.Errorf("%s: %s does not contain %q", item, v.file, v.quote)
			}
		case v.class != "harmless" && !generated[item]:
			t.Errorf("%s: no generated test reaches it, so name a probe", item)
		}
	}
}

// generatedItems returns the rows that TestRoundTrip and the tests below look up.
func generatedItems() map[string]bool {
	var items []string
	for name, r := range clientV1().routes {
		items = append(items, name)
		for _, option := range r.options {
			items = append(items, optionItems(name, option)...)
		}
	}
	items = append(items, prefixed("kind ", sortedKeys(clientV1().entries))...)
	for _, k := range kinds {
		for _, f := range k.fields() {
			for _, item := range f.items {
				items = append(items, item, item+" in "+k.group)
			}
		}
	}
	all := map[string]bool{}
	for _, item := range items {
		all[item] = true
	}
	return all
}

func TestRefusedRoutes(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start(withACLs)
	for _, name := range sortedKeys(clientV1().routes) {
		if lookup(name).class != "refused" {
			continue
		}
		status, body := a.send(strings.ReplaceAll(name, "*", "web"), "{}")
		if status != 404 && status != 501 {
			t.Errorf("%s: got %d %s, want 404 or 501", name, status, body)
		}
	}
}

func TestRefusedKinds(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	entries := l.start().ConfigEntries()
	for _, kind := range sortedKeys(clientV1().entries) {
		if lookup("kind "+kind).class == "refused" {
			_, _, err := entries.Set(must(api.MakeConfigEntry(kind, "web")), nil)
			l.refused(err, kind)
			l.equal(len(get(entries.List(kind, nil))), 0)
		}
	}
}

// A request for another datacenter, namespace, partition, peer or sameness group must never be
// answered with local data, on any route.
func TestOtherPlaces(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start(withACLs)
	for _, name := range sortedKeys(clientV1().routes) {
		if lookup(name).class == "refused" {
			continue
		}
		request := strings.ReplaceAll(name, "*", uuid())
		options := slices.Sorted(slices.Values(clientV1().routes[name].options))
		for _, option := range slices.Compact(options) {
			var want string
			switch v := lookup(optionItems(name, option)...); {
			case v.class == "refused" && v.test == "":
				want = "nowhere"
			case v.class == "honoured" && option == "?dc":
				want = "No path to datacenter"
			default:
				continue
			}
			status, body := a.send(request+option+"=nowhere", "{}")
			if status < 400 || !strings.Contains(body, want) {
				t.Errorf("%s %s: got %d %.60q, want the error %q", name, option, status, body, want)
			}
		}
	}
}
