// Package clients tests quorate with Consul's Go client. The tests start their own agents:
//
//	QUORATE_BIN=/path/to/quorate go test -count=1 ./...
//
// There are three parts:
//
//   - program_test.go does what an ordinary program does.
//   - roundtrip_test.go changes every field of the kinds of objects in kinds_test.go.
//   - inventory_test.go compares what the client can send (source_test.go) with inventory.txt.
//     The probe_*_test.go files show the effects that inventory.txt claims.
//
// After an update of the client, TestInventory names what inventory.txt lacks. To check an
// expectation, set QUORATE_BIN to a binary of Consul, and select the test with -run.
package clients
