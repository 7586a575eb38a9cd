package larder_test

import (
	"flag"
	"os"
	"testing"
)

// TestMain skips the recipes without a cluster, because an example cannot skip itself.
func TestMain(m *testing.M) {
	flag.Parse()
	if os.Getenv("LARDER_ENDPOINTS") == "" && flag.Lookup("test.skip").Value.String() == "" {
		_ = flag.Set("test.skip", "^Example")
	}
	m.Run()
}
