package holdfast_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"holdfast"
)

// examples has what the README's other examples refer to. Each becomes an element of the list.
const examples = `package main

import (
	"context"
	"crypto/tls"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"holdfast"
	pb "holdfast/v1"
)

type User struct{ Name, Team string }

func queryUser(context.Context, int) (User, error) { return User{"Ada", "engines"}, nil }

func requestToken(context.Context) ([]byte, time.Duration, error) { return []byte("secret"), time.Hour, nil }

func init() {
	client, _ := holdfast.New(holdfast.Config{Endpoints: []string{"127.0.0.1:7400"}})
	defer client.Close()
	for _, example := range examples {
		if err := example(context.Background(), client); err != nil {
			log.Fatal(err)
		}
	}
}

var examples = []func(context.Context, *holdfast.Client) error{
`

// The test follows the README in a new module outside the checkout, and runs its examples.
func TestReadmeWorksWithThePackedModule(t *testing.T) {
	readme, err := os.ReadFile("README.md")
	check(t, err)
	blocks := map[string][]string{}
	for _, block := range regexp.MustCompile("(?s)```(\\w+)\n(.*?)```").FindAllStringSubmatch(string(readme), -1) {
		blocks[block[1]] = append(blocks[block[1]], block[2])
	}
	program := examples
	for _, block := range blocks["go"][1:] {
		// One example names other hosts, and the watch never ends, so these are only compiled.
		if strings.Contains(block, "holdfast.New(") || strings.Contains(block, "client.Watch(") {
			block = "if false {\n" + block + "}\n"
		}
		program += "func(ctx context.Context, client *holdfast.Client) error {\n" + block + "return nil\n},\n"
	}
	// The blocks marked "golang" declare functions, which are only compiled.
	program += "}\n" + strings.Join(blocks["golang"], "")
	directory := t.TempDir()
	archive, err := os.ReadFile(os.Getenv("HOLDFAST_GO_ARCHIVE"))
	check(t, err)
	for name, content := range map[string]string{
		"holdfast-go-" + holdfast.Version + ".tar.gz": string(archive),

		"main.go":     strings.ReplaceAll(blocks["go"][0], "127.0.0.1:7400", shared.endpoints[0]),
		"examples.go": strings.ReplaceAll(program, "127.0.0.1:7400", shared.endpoints[0]),
	} {
		check(t, os.WriteFile(filepath.Join(directory, name), []byte(content), 0o600))
	}

	install := strings.ReplaceAll(blocks["sh"][0], "VERSION", holdfast.Version)
	command := exec.Command("sh", "-ec", "go mod init example\nprintf '%s\\n' \"$HOLDFAST_GO_REPLACEMENTS\" >>go.mod\n"+install+"go run .")
	var stderr strings.Builder
	command.Dir, command.Env, command.Stderr = directory, append(os.Environ(), "GOFLAGS=-trimpath -buildvcs=false"), &stderr
	output, err := command.Output()
	for _, want := range []string{"hello STATE_FRESH", "<h1>Home</h1> true", "secret <nil>", "Ada STATE_FRESH"} {
		if err != nil || !strings.Contains(string(output), want) {
			t.Fatalf("want %q: %v\n%s%s", want, err, output, &stderr)
		}
	}
}
