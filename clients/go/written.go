package larder

import pb "larder.example/larder/larderpb"

// writtenKeys returns the keys that a request writes, or the name of its lock.
func writtenKeys(request any) (keys []string) {
	switch request := request.(type) {
	case *pb.BatchRequest:
		return keysOfOperations(request.Operations)
	case *pb.TxnRequest:
		return append(keysOfOperations(request.Then), keysOfOperations(request.Otherwise)...)
	case *pb.MoveRequest:
		return nonEmpty(request.GetFrom(), request.GetTo())
	case *pb.TakeRequest:
		return nonEmpty(request.GetKey(), request.GetTo())
	case *pb.UnlockRequest:
		return nonEmpty(request.GetName())
	case interface{ GetKey() []byte }:
		return nonEmpty(request.GetKey())
	}
	panic("each request with a session has a case")
}

func keysOfOperations(operations []*pb.BatchOperation) (keys []string) {
	for _, op := range operations {
		// All but one of these are nil.
		for _, request := range []any{
			op.GetSet(), op.GetDelete(), op.GetIncrement(), op.GetTouch(),
			op.GetEdit(), op.GetTake(), op.GetMove(),
		} {
			keys = append(keys, writtenKeys(request)...)
		}
	}
	return keys
}

func nonEmpty(all ...[]byte) (keys []string) {
	for _, key := range all {
		if len(key) > 0 {
			keys = append(keys, string(key))
		}
	}
	return keys
}
