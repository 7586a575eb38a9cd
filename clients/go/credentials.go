package larder

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"
)

// tokenLifetime is how long a token from a file is used before the file is read again.
const tokenLifetime = time.Second

// credentials secures connections with TLS, and supplies the headers of each call.
type credentials struct {
	Config
	headers atomic.Pointer[headers]
}

type headers struct {
	values map[string]string
	loaded time.Time
	// changed is when this token was first loaded.
	changed time.Time
}

// loadCredentials reads all files once, so that a wrong setting fails in Connect.
func loadCredentials(config Config) (*credentials, error) {
	c := &credentials{Config: config}
	err := c.loadHeaders()
	if err == nil && c.KeysDir != "" && !c.Plaintext {
		_, err = c.loadTLS()
	}
	if err != nil {
		return nil, invalid("cannot load the credentials: %v; check LARDER_KEYS_DIR", err)
	}
	return c, nil
}

// firstToken returns the first token in the text of a token file, which may have comments.
func firstToken(text string) string {
	text = strings.ReplaceAll(strings.TrimPrefix(text, "\ufeff"), "\r", "\n")
	for line := range strings.Lines(text) {
		words := strings.Fields(line)
		if len(words) > 0 && !strings.ContainsAny(words[0][:1], "#;") &&
			!strings.HasPrefix(words[0], "//") {
			return words[0]
		}
	}
	return ""
}

func (c *credentials) loadToken() (string, error) {
	if c.KeysDir != "" {
		for _, name := range []string{"admin-token", "token"} {
			text, err := os.ReadFile(filepath.Join(c.KeysDir, name))
			if err != nil && !errors.Is(err, fs.ErrNotExist) {
				return "", err
			}
			if token := firstToken(string(text)); token != "" {
				return token, nil
			}
		}
	}
	return firstToken(c.Token), nil
}

func (c *credentials) loadHeaders() error {
	token, err := c.loadToken()
	if err != nil {
		return err
	}
	values := map[string]string{"larder-large-values": "1"}
	if token != "" {
		values["authorization"] = "Bearer " + token
	}
	next := &headers{values, time.Now(), time.Now()}
	if last := c.headers.Load(); last != nil && maps.Equal(last.values, values) {
		next.changed = last.changed
	}
	c.headers.Store(next)
	return nil
}

// hasRotatedSince reads the token again, and reports whether it is another one than at that time.
func (c *credentials) hasRotatedSince(then time.Time) bool {
	return c.loadHeaders() == nil && c.headers.Load().changed.After(then)
}

func (c *credentials) loadTLS() (*tls.Config, error) {
	path := func(name string) string { return filepath.Join(c.KeysDir, name) }
	authorities, err := os.ReadFile(path("ca.crt"))
	if err != nil {
		return nil, err
	}
	config := &tls.Config{
		ServerName: c.TLSName, RootCAs: x509.NewCertPool(), NextProtos: []string{"h2"},
	}
	if !config.RootCAs.AppendCertsFromPEM(authorities) {
		return nil, fmt.Errorf("%s has no certificate", path("ca.crt"))
	}
	token, err := c.loadToken()
	if _, missing := os.Stat(path("tls.crt")); token != "" || missing != nil {
		return config, err
	}
	identity, identityErr := tls.LoadX509KeyPair(path("tls.crt"), path("tls.key"))
	config.Certificates = []tls.Certificate{identity}
	return config, cmp.Or(err, identityErr)
}

// dial connects to an IP address, with TLS if the settings ask for it.
func (c *credentials) dial(ctx context.Context, ip, port string) (net.Conn, error) {
	address, plain := net.JoinHostPort(ip, port), &net.Dialer{}
	switch {
	case c.Plaintext || (c.KeysDir == "" && c.Token == ""):
		return plain.DialContext(ctx, "tcp", address)
	case c.KeysDir != "":
		config, err := c.loadTLS()
		if err != nil {
			return nil, err
		}
		return (&tls.Dialer{Config: config}).DialContext(ctx, "tcp", address)
	case !net.ParseIP(ip).IsLoopback():
		return nil, fmt.Errorf("a token without ca.crt is not sent to %s, which is another host; "+
			"set LARDER_KEYS_DIR, or Config.Plaintext", ip)
	}
	// The node is on this host, or behind `kubectl port-forward`. It may or may not speak TLS.
	unverified := &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}}
	if conn, err := (&tls.Dialer{Config: unverified}).DialContext(ctx, "tcp", address); err == nil {
		return conn, nil
	}
	return plain.DialContext(ctx, "tcp", address)
}

// GetRequestMetadata implements gRPC's PerRPCCredentials.
func (c *credentials) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	if c.KeysDir != "" && time.Since(c.headers.Load().loaded) > tokenLifetime {
		// If the file is unreadable for a moment, the previous token stays.
		_ = c.loadHeaders()
	}
	return c.headers.Load().values, nil
}

// RequireTransportSecurity implements gRPC's PerRPCCredentials. dial decides where a token may go.
func (c *credentials) RequireTransportSecurity() bool { return false }
