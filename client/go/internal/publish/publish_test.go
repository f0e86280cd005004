package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

const (
	repository = "Some-Owner/fork"
	published  = "github.com/" + repository + "/client/go"
)

// program imports both packages of the module at the path MODULE.
const program = `package main

import (
	"fmt"

	holdfast "MODULE"
	pb "MODULE/v1"
)

func main() { fmt.Println("v"+holdfast.Version, pb.State_STATE_FRESH) }
`

// The test pushes the module to a local repository, from which the go command fetches it as it would from GitHub.
// Run it with `.ci/client-go test-published`.
func TestPublishedModule(t *testing.T) {
	world := newWorld(t)
	world.run(t, world.checkout, ".ci/client-go push")
	version := "v" + strings.TrimSpace(world.run(t, world.checkout, ".ci/version"))
	want := version + " STATE_FRESH\n"

	readme := world.run(t, world.remote, "git show client/go/"+version+":client/go/README.md")
	commands := regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(readme, -1)
	if len(commands) != 1 || strings.Contains(readme, "\t\"holdfast\"\n") {
		t.Fatalf("want one command that installs, and examples with the published path:\n%s", readme)
	}
	install := commands[0][1]

	t.Run("a new program needs no replacement", func(t *testing.T) {
		module := world.newModule(t, published)
		contains(t, world.run(t, module, install+"go run ."), want)
	})

	t.Run("a program keeps working with the checkout", func(t *testing.T) {
		module := world.newModule(t, localPath)
		contains(t, world.run(t, module, "go mod edit -replace holdfast=$CHECKOUT/client/go; go mod tidy; go run ."), want)
	})

	t.Run("a program keeps working with the tarball", func(t *testing.T) {
		module := world.newModule(t, localPath)
		unpack := `tar -xzf "$HOLDFAST_GO_ARCHIVE"; go mod edit -replace holdfast=./holdfast-go; go mod tidy; go run .`
		contains(t, world.run(t, module, unpack), want)
	})

	t.Run("a version is pushed again only with the same content", func(t *testing.T) {
		tags := world.run(t, world.remote, "git show-ref")
		world.run(t, world.checkout, ".ci/client-go push")
		refused := world.run(t, world.checkout, "echo '// Changed.' >>client/go/client.go; ! .ci/client-go push")
		contains(t, refused, "already exists")
		if after := world.run(t, world.remote, "git show-ref"); after != tags {
			t.Fatalf("the tags changed from\n%sto\n%s", tags, after)
		}
	})
}

// world has a copy of the checkout, its remote, and an environment in which that remote stands in for GitHub.
type world struct {
	checkout    string
	remote      string
	environment []string
}

func newWorld(t *testing.T) world {
	w := world{checkout: t.TempDir(), remote: t.TempDir()}
	w.environment = append(os.Environ(),
		"CHECKOUT="+w.checkout,
		"GITHUB_SERVER_URL=https://github.com",
		"GITHUB_REPOSITORY="+repository,
		"GIT_ALLOW_PROTOCOL=file",
		"GIT_CONFIG_GLOBAL="+filepath.Join(t.TempDir(), "config"),
		"GOPRIVATE=github.com/"+repository,
		"GOMODCACHE="+t.TempDir(),
		"GOFLAGS=-trimpath -buildvcs=false -modcacherw",
	)
	w.run(t, "../../../..", `cp -r --parents .ci client/go Cargo.toml LICENSE "$CHECKOUT"`)
	w.run(t, w.remote, `git init --quiet --bare
		git config --global "url.file://$PWD.insteadOf" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"`)
	w.run(t, w.checkout, `git init --quiet
		git remote add origin "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
		git add .
		git -c user.name=Test -c user.email=test@example.test commit --quiet --message Release
		git push --quiet origin HEAD`)
	return w
}

// newModule returns the directory of a module whose program imports the client by the given path.
func (w world) newModule(t *testing.T, path string) string {
	directory := t.TempDir()
	create(t, directory+"/main.go", strings.ReplaceAll(program, "MODULE", path))
	w.run(t, directory, `go mod init example; printf '%s\n' "$HOLDFAST_GO_REPLACEMENTS" >>go.mod`)
	return directory
}

// run returns the output of a shell script, which must succeed.
func (w world) run(t *testing.T, directory, script string) string {
	t.Helper()
	command := exec.Command("sh", "-ec", script)
	command.Dir = directory
	command.Env = w.environment
	output, err := command.CombinedOutput()
	if err != nil {
		t.Fatalf("%s\n%v\n%s", script, err, output)
	}
	return string(output)
}

func create(t *testing.T, name, content string) {
	t.Helper()
	if err := write(name, []byte(content)); err != nil {
		t.Fatal(err)
	}
}

func contains(t *testing.T, output, want string) {
	t.Helper()
	if !strings.Contains(output, want) {
		t.Fatalf("want %q in:\n%s", want, output)
	}
}
