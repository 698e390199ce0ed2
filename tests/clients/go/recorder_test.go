package clients

import (
	"encoding/json"
	"go/types"
	"net/http"
	"regexp"
	"strings"
	"sync"
)

// A recorder notes which items of the inventory a test sends, so that inventory.txt cannot name
// a test for an item that the test never uses.
type recorder struct {
	next http.RoundTripper
	sent *sync.Map
}

var routePatterns = sync.OnceValue(func() map[string]*regexp.Regexp {
	all := map[string]*regexp.Regexp{}
	for name := range clientV1().routes {
		all[name] = regexp.MustCompile("^" + strings.ReplaceAll(name, "*", ".*") + "$")
	}
	return all
})

func (r recorder) RoundTrip(request *http.Request) (*http.Response, error) {
	var route string
	for name, pattern := range routePatterns() {
		if len(name) > len(route) && pattern.MatchString(request.Method+" "+request.URL.Path) {
			route = name
		}
	}
	r.note(route)
	for name := range request.URL.Query() {
		r.note("?"+name, route+" ?"+name)
	}
	for name := range request.Header {
		r.note(name+":", route+" "+name+":")
	}
	var body any
	if route != "" && request.GetBody != nil {
		if json.NewDecoder(must(request.GetBody())).Decode(&body) == nil {
			r.noteValue(body, clientV1().routes[route].bodies...)
		}
	}
	return r.next.RoundTrip(request)
}

func (r recorder) note(items ...string) {
	for _, item := range items {
		r.sent.Store(item, true)
	}
}

func (r recorder) noteValue(value any, candidates ...types.Type) {
	for _, t := range candidates {
		switch value := value.(type) {
		case string:
			r.note(typeName(t) + "=" + value)
		case []any:
			for _, inner := range value {
				r.noteValue(inner, t)
			}
		case object:
			r.noteObject(value, t)
		}
	}
}

func (r recorder) noteObject(value object, t types.Type) {
	if _, isMap := t.(*types.Map); isMap {
		for _, inner := range value {
			r.noteValue(inner, element(t))
		}
		return
	}
	if kind, ok := value["Kind"].(string); ok && typeName(t) == "ConfigEntry" {
		r.note("kind " + kind)
		t = clientV1().entries[kind]
	}
	for _, field := range clientV1().fields(t) {
		if len(flatten(value[field.key])) > 0 {
			r.note(field.item)
			r.noteValue(value[field.key], field.types...)
		}
	}
}
