// Command publish turns a packed copy of the module `holdfast` into the one that is published under a real path.
//
// Usage: publish DIRECTORY PATH
package main

import (
	"bytes"
	"fmt"
	"go/ast"
	"go/format"
	"go/parser"
	"go/token"
	"log"
	"os"
	"path/filepath"
	"strconv"
	"strings"
)

// localPath is the module's path in the checkout and in the tarball.
const localPath = "holdfast"

// packages lists the directories of the module's public packages.
var packages = []string{"", "/v1"}

func main() {
	log.SetFlags(0)
	if len(os.Args) != 3 {
		log.Fatal("Usage: publish DIRECTORY PATH")
	}
	if err := publish(os.Args[1], os.Args[2]); err != nil {
		log.Fatal(err)
	}
}

func publish(directory, path string) error {
	for _, subdirectory := range packages {
		if err := moveImports(directory+subdirectory, path); err != nil {
			return err
		}
	}

	manifest, err := os.ReadFile(directory + "/go.mod")
	if err != nil {
		return err
	}
	requirements, found := bytes.CutPrefix(manifest, []byte("module "+localPath+"\n"))
	if !found {
		return fmt.Errorf("%s/go.mod does not start with %q", directory, "module "+localPath)
	}
	return write(directory+"/go.mod", fmt.Appendf(nil, "module %s\n%s", path, requirements))
}

// moveImports makes the files of a package import their own module by the given path.
func moveImports(directory, path string) error {
	names, err := filepath.Glob(directory + "/*.go")
	if err != nil {
		return err
	}
	if len(names) == 0 {
		return fmt.Errorf("%s has no Go files", directory)
	}
	for _, name := range names {
		positions := token.NewFileSet()
		file, err := parser.ParseFile(positions, name, nil, parser.ParseComments)
		if err != nil {
			return err
		}
		for _, spec := range file.Imports {
			if old := importPath(spec); old == localPath || strings.HasPrefix(old, localPath+"/") {
				spec.Path.Value = strconv.Quote(path + strings.TrimPrefix(old, localPath))
			}
		}
		var source bytes.Buffer
		if err := format.Node(&source, positions, file); err != nil {
			return err
		}
		if err := write(name, source.Bytes()); err != nil {
			return err
		}
	}
	return nil
}

func importPath(spec *ast.ImportSpec) string {
	return strings.Trim(spec.Path.Value, "\"`")
}

func write(name string, content []byte) error {
	if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
		return err
	}
	return os.WriteFile(name, content, 0o644)
}
