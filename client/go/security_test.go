package holdfast_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"holdfast"
)

func TestTLSAndTokens(t *testing.T) {
	t.Parallel()
	public, private, err := ed25519.GenerateKey(rand.Reader)
	check(t, err)
	// One self-signed certificate is the node's, the client's and the CA.
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: "test"}, DNSNames: []string{"cache.test"},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
	}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	check(t, err)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	check(t, err)
	roots, files := x509.NewCertPool(), object{}
	for name, block := range map[string]*pem.Block{"cert": {Type: "CERTIFICATE", Bytes: certificate}, "key": {Type: "PRIVATE KEY", Bytes: key}} {
		path := filepath.Join(t.TempDir(), name)
		check(t, os.WriteFile(path, pem.EncodeToMemory(block), 0o600))
		roots.AppendCertsFromPEM(pem.EncodeToMemory(block))
		files[name] = path
	}
	app := object{"token_sha256": []string{fmt.Sprintf("%x", sha256.Sum256([]byte("secret")))}, "read": []string{"*"}, "write": []string{"app/*"}}
	app["certificates"], files["ca"], files["client_certificates"] = template.DNSNames, files["cert"], "optional"
	node := ownCluster(t, 1, nil, object{"tls": object{"client": files}, "auth": object{"clients": object{"app": app}}})

	// The certificate names neither the endpoint nor the discovered address.
	config := holdfast.Config{
		Endpoints: []string{newLink(t, node.endpoints[0]).address}, Region: "r0", AuthToken: "secret",
		TLS: &tls.Config{RootCAs: roots, ServerName: "cache.test"},
	}
	client := connect(t, config)
	set(t, client, "app/key", "v")
	// Without a region, the first node is the endpoint.
	config.Region = ""
	client = connect(t, config)
	awaitCarrier(t, client, "app/key", "socket")
	_, err = client.Set(t.Context(), "other", nil)
	fails(t, err, holdfast.ErrDenied)
	equal(t, errors.Is(err, holdfast.ErrOutcomeUnknown), false)

	config.Region, config.AuthToken = "r0", "wrong"
	_, err = connect(t, config).Set(t.Context(), "app/key", nil)
	fails(t, err, holdfast.ErrDenied)
	equal(t, errors.Is(err, holdfast.ErrOutcomeUnknown), false)

	config.AuthToken = ""
	_, err = connect(t, config).Get(t.Context(), "app/key")
	fails(t, err, holdfast.ErrDenied)
	config.TLS.Certificates = []tls.Certificate{{Certificate: [][]byte{certificate}, PrivateKey: private}}
	config.Region = ""
	client = connect(t, config)
	awaitCarrier(t, client, "app/key", "socket")
	set(t, client, "app/key", "v")

	config.TLS = &tls.Config{RootCAs: roots, ServerName: "other.test"}
	_, err = connect(t, config).Get(t.Context(), "app/key")
	equal(t, strings.Contains(fmt.Sprint(err), "certificate is valid for cache.test"), true)
	equal(t, errors.Is(err, context.DeadlineExceeded), false)
}
