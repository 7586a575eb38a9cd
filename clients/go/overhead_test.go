package larder_test

import (
	"context"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"larder.example/larder"
	pb "larder.example/larder/larderpb"
)

const maxOverhead = 1.15

// The stub has a channel with gRPC's defaults, and no deadline. Both read from the same node.
func TestGetCostsLittleMoreThanTheBareStub(t *testing.T) {
	if testing.Short() {
		t.Skip("measures time")
	}
	for endpoint := range strings.SplitSeq(os.Getenv("LARDER_ENDPOINTS"), ",") {
		ctx, client := context.Background(), connect(t, larder.Config{Endpoints: endpoint})
		plain := grpc.WithTransportCredentials(insecure.NewCredentials())
		conn := must(grpc.NewClient("passthrough:///"+endpoint, plain))
		defer conn.Close()
		stub, key := pb.NewCacheClient(conn), t.Name()
		must(client.Set(ctx, key, make([]byte, 100)))
		library, bare := medians(
			func() { must(client.Get(ctx, key)) },
			func() { must(stub.Get(ctx, &pb.GetRequest{Key: []byte(key)})) })
		ratio := float64(library) / float64(bare)
		t.Logf("%s: library %v, bare stub %v, ratio %.3f", endpoint, library, bare, ratio)
		if ratio > maxOverhead {
			t.Errorf("a Get costs more than %.2f times one through the bare stub", maxOverhead)
		}
	}
}

// medians times both functions in interleaved turns, so that other load affects both alike.
func medians(one, other func()) (time.Duration, time.Duration) {
	var times [2][]time.Duration
	for range 100 {
		for index, call := range []func(){one, other} {
			for range 20 {
				begun := time.Now()
				call()
				times[index] = append(times[index], time.Since(begun))
			}
		}
	}
	slices.Sort(times[0])
	slices.Sort(times[1])
	return times[0][len(times[0])/2], times[1][len(times[1])/2]
}
