// luatool SCRIPT OBJECT runs a health script on an object in JSON as Argo CD does, and prints the status.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"os"

	lua "github.com/yuin/gopher-lua"
)

func toLua(state *lua.LState, value any) lua.LValue {
	table := state.NewTable()
	switch value := value.(type) {
	case bool:
		return lua.LBool(value)
	case float64:
		return lua.LNumber(value)
	case string:
		return lua.LString(value)
	case []any:
		for _, item := range value {
			table.Append(toLua(state, item))
		}
	case map[string]any:
		for key, item := range value {
			table.RawSetString(key, toLua(state, item))
		}
	default:
		return lua.LNil
	}
	return table
}

func main() {
	var object any
	if len(os.Args) != 3 || json.Unmarshal([]byte(os.Args[2]), &object) != nil {
		log.Fatal("usage: luatool SCRIPT OBJECT-IN-JSON")
	}
	// By default Argo CD gives a script no string functions.
	state := lua.NewState(lua.Options{SkipOpenLibs: true})
	lua.OpenBase(state)
	state.SetGlobal("obj", toLua(state, object))
	if err := state.DoString(os.Args[1]); err != nil {
		log.Fatal(err)
	}
	fmt.Print(state.GetField(state.Get(-1), "status"))
}
