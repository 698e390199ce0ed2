package clients

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"time"
)

// An identity is a key with a self-signed certificate for 127.0.0.1. The strings are PEM.
type identity struct {
	key                          *ecdsa.PrivateKey
	certificate, private, public string
}

func newIdentity(isCA bool) identity {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	template := &x509.Certificate{
		Subject:               pkix.Name{CommonName: uuid()},
		NotBefore:             time.Now().Add(-time.Hour),
		NotAfter:              time.Now().AddDate(5, 0, 0),
		IPAddresses:           []net.IP{net.IPv4(127, 0, 0, 1)},
		KeyUsage:              x509.KeyUsageDigitalSignature | x509.KeyUsageCertSign,
		IsCA:                  isCA,
		BasicConstraintsValid: true,
	}
	encode := func(label string, der []byte) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: label, Bytes: der}))
	}
	signed := must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))
	return identity{
		key:         key,
		certificate: encode("CERTIFICATE", signed),
		private:     encode("EC PRIVATE KEY", must(x509.MarshalECPrivateKey(key))),
		public:      encode("PUBLIC KEY", must(x509.MarshalPKIXPublicKey(key.Public()))),
	}
}

func parseCertificate(text string) *x509.Certificate {
	block, _ := pem.Decode([]byte(text))
	return must(x509.ParseCertificate(block.Bytes))
}

var base64URL = base64.RawURLEncoding.EncodeToString

func (id identity) jwt(claims object) string {
	text := base64URL([]byte(`{"alg":"ES256"}`)) + "." + base64URL(must(json.Marshal(claims)))
	digest := sha256.Sum256([]byte(text))
	r, s, err := ecdsa.Sign(rand.Reader, id.key, digest[:])
	check(err)
	signature := append(r.FillBytes(make([]byte, 32)), s.FillBytes(make([]byte, 32))...)
	return text + "." + base64URL(signature)
}

// serveTLS starts a server that speaks HTTP/1.1 and HTTP/2.
func (l *lab) serveTLS(id identity, handler http.HandlerFunc) *httptest.Server {
	server := httptest.NewUnstartedServer(handler)
	pair := must(tls.X509KeyPair([]byte(id.certificate), []byte(id.private)))
	server.TLS = &tls.Config{Certificates: []tls.Certificate{pair}}
	server.TLS.NextProtos = []string{"h2", "http/1.1"}
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	l.Cleanup(server.Close)
	return server
}

// serveIssuer starts an OIDC provider that publishes the identity's key, and returns its URL.
func (l *lab) serveIssuer(id identity) string {
	point := must(id.key.PublicKey.Bytes())
	key := object{"kty": "EC", "crv": "P-256"}
	key["x"] = base64URL(point[1:33])
	key["y"] = base64URL(point[33:])
	return l.serveTLS(id, func(w http.ResponseWriter, r *http.Request) {
		url := "https://" + r.Host
		reply(w, object{"issuer": url, "jwks_uri": url + "/keys", "keys": []any{key}})
	}).URL
}

func reply(w http.ResponseWriter, body object) {
	w.Header().Set("Content-Type", "application/json")
	check(json.NewEncoder(w).Encode(body))
}
