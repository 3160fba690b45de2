package etcdclient

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/base/redact"
)

// Config describes how to connect to an etcd cluster.
type Config struct {
	Members        []string // host:port
	Prefix         string   // the key prefix, without slashes at its ends; each caller has its own default
	User, Password string
	Secure         bool          // use TLS; CACert, Cert and Key also imply it
	CACert         string        // file with the CA of etcd's certificate (default: the system's)
	Cert, Key      string        // files with the client's certificate and its key
	Timeout        time.Duration // the limit for connecting, and for a request without a deadline (default 5 s)

	TTL       time.Duration // the time to live of the witness's register
	NoCompact bool          // the store's master does not compact etcd's history

	passwordFile *keyfile.File[string] // if set, Password is only its first value
}

const separators = ",; "

// Parse reads a URL, and the files that it names. Its errors contain no password.
//
//	[etcd[s]://][USER:PASSWORD@]HOST[:PORT][,HOST[:PORT]...][/PREFIX][?OPTION=VALUE&...]
//
// As in Mooncake, the members may also be separated by semicolons or spaces, and each may have the scheme.
func Parse(s string) (Config, error) {
	c, err := parse(strings.TrimSpace(s))
	if err == nil {
		_, err = c.check()
	}
	if err != nil {
		return Config{}, fmt.Errorf("%w; want etcd://host:2379,host2:2379/prefix?option=value", err)
	}
	return c, nil
}

func parse(s string) (c Config, err error) {
	scheme, rest, found := strings.Cut(s, "://")
	if !found {
		scheme, rest = "etcd", s
	}
	scheme = strings.ToLower(scheme)
	if scheme != "etcd" && scheme != "etcds" {
		return c, errors.New("the scheme is etcd or etcds")
	}
	if redact.Unescaped("etcd://" + strings.ReplaceAll(rest, ";", ",")) {
		return c, errors.New("percent-encode / and ? in the password (%2F, %3F), or use password-file")
	}
	c.Secure = scheme == "etcds"
	rest, query, _ := strings.Cut(rest, "?")
	authority, _, _ := strings.Cut(rest, "/")
	if at := strings.LastIndexByte(authority, '@'); at >= 0 {
		user, password, _ := strings.Cut(rest[:at], ":")
		var err1, err2 error
		c.User, err1 = url.PathUnescape(user)
		c.Password, err2 = url.PathUnescape(password)
		if err1 != nil || err2 != nil {
			return c, errors.New("percent-encode % in the user name and the password (%25)")
		}
		rest = rest[at+1:]
	}
	c.Members, c.Prefix = parseMembers(rest, scheme)
	options, err := url.ParseQuery(query)
	if err != nil {
		return c, errors.New("the options are malformed")
	}
	for name, values := range options {
		if err := c.setOption(name, values[len(values)-1]); err != nil {
			return c, err
		}
	}
	return c, nil
}

func parseMembers(s, scheme string) (members []string, prefix string) {
	for s != "" {
		s = strings.TrimPrefix(strings.TrimPrefix(strings.TrimLeft(s, separators), scheme+"://"), "etcd://")
		end := strings.IndexAny(s+"/", separators+"/")
		if member := s[:end]; member != "" {
			if _, _, err := net.SplitHostPort(member); err != nil {
				member = net.JoinHostPort(strings.Trim(member, "[]"), "2379")
			}
			members = append(members, member)
		}
		// A slash followed by a separator only ends a member. Any other slash starts the prefix.
		s = strings.TrimPrefix(s[end:], "/")
		if s != "" && !strings.Contains(separators, s[:1]) {
			break
		}
	}
	return members, strings.Trim(s, "/")
}

func (c *Config) setOption(name, value string) (err error) {
	switch name {
	case "user":
		c.User = value
	case "password-file":
		c.passwordFile, err = keyfile.Text(value, nil, func(text string) (string, error) {
			return strings.TrimRight(text, "\r\n"), nil
		})
		if err != nil && !errors.Is(err, keyfile.ErrEmpty) {
			return fmt.Errorf("cannot read the password: %w", err)
		}
		c.Password = c.password()
	case "cacert":
		c.CACert = value
	case "cert":
		c.Cert = value
	case "key":
		c.Key = value
	case "ttl":
		if c.TTL, err = time.ParseDuration(value); err != nil {
			return fmt.Errorf("ttl=%s is not a duration such as 24h", value)
		}
	case "compact":
		compact, err := strconv.ParseBool(value)
		if err != nil {
			return fmt.Errorf("compact=%s is neither true nor false", value)
		}
		c.NoCompact = !compact
	default:
		return fmt.Errorf("there is no option %q (the options are user, password-file, cacert, cert, key, ttl and compact)", name)
	}
	return nil
}

// password returns the present password.
func (c *Config) password() string {
	if c.passwordFile != nil {
		return c.passwordFile.Get()
	}
	return c.Password
}

// check validates the settings, and returns the files of TLS, or nil if TLS is off.
func (c *Config) check() (*keyfile.TLS, error) {
	switch {
	case len(c.Members) == 0:
		return nil, errors.New("no endpoint is given")
	case c.TTL != 0 && c.TTL < 4*time.Second:
		return nil, fmt.Errorf("ttl=%v is too short: use at least 4s, preferably hours; it bounds how long etcd may be unreachable", c.TTL)
	case (c.Cert == "") != (c.Key == ""):
		return nil, errors.New("cert and key must be given together")
	case c.Password != "" && c.User == "":
		return nil, errors.New("there is a password without a user")
	case !c.Secure && cmp.Or(c.CACert, c.Cert) == "":
		return nil, nil
	}
	secure, err := keyfile.OpenTLS(c.Cert, c.Key, c.CACert, nil)
	if err != nil {
		return nil, fmt.Errorf("cacert, cert and key: %w", err)
	}
	return secure, nil
}
