package larder

import pb "larder.example/larder/larderpb"

// collection builds the Edit, Take and Look requests that the types in collections.go share.
type collection struct {
	key  string
	kind pb.ElementsType
}

func indexes(first, last int64) *pb.Part {
	return &pb.Part{Part: &pb.Part_Places{Places: &pb.Places{First: first, Last: last}}}
}

func scores(lowest, highest float64) *pb.Part {
	return &pb.Part{Part: &pb.Part_Scores{Scores: &pb.Scores{Lowest: lowest, Highest: highest}}}
}

func (c collection) edit(elements int, complete func(*pb.EditRequest)) Op {
	return Op{key: c.key, elements: elements, encode: func(keyspace string) *pb.BatchOperation {
		request := &pb.EditRequest{Keyspace: keyspace, Key: []byte(c.key), Type: c.kind}
		complete(request)
		return &pb.BatchOperation{Operation: &pb.BatchOperation_Edit{Edit: request}}
	}}
}

func (c collection) add(elements []*pb.Element) Op {
	edit := &pb.EditRequest_Add{Add: &pb.ElementList{Elements: elements}}
	return c.edit(len(elements), func(request *pb.EditRequest) { request.Edit = edit })
}

func (c collection) remove(elements []*pb.Element) Op {
	edit := &pb.EditRequest_Remove{Remove: &pb.ElementList{Elements: elements}}
	return c.edit(len(elements), func(request *pb.EditRequest) { request.Edit = edit })
}

func (c collection) removePart(part *pb.Part) Op {
	edit := &pb.EditRequest_RemovePart{RemovePart: part}
	return c.edit(0, func(request *pb.EditRequest) { request.Edit = edit })
}

func (c collection) replace(elements []*pb.Element, options []SetOption) Op {
	op := Op{key: c.key, elements: len(elements), err: checkOptions(options)}
	op.encode = func(keyspace string) *pb.BatchOperation {
		request := setRequest(keyspace, c.key, nil, options)
		request.Elements = &pb.Elements{Type: c.kind, Elements: elements}
		return &pb.BatchOperation{Operation: &pb.BatchOperation_Set{Set: request}}
	}
	return op
}

func (c collection) take(count int, last bool, target string) Op {
	op := Op{key: c.key, returnsValue: true, encode: func(keyspace string) *pb.BatchOperation {
		request := &pb.TakeRequest{
			Keyspace: keyspace, Key: []byte(c.key), Type: c.kind,
			Count: uint64(count), Last: last, To: []byte(target),
		}
		return &pb.BatchOperation{Operation: &pb.BatchOperation_Take{Take: request}}
	}}
	// On the wire, 0 would take one element.
	if count < 1 {
		op.err = invalid("cannot take %d elements; choose at least 1", count)
	}
	return op
}

func (c collection) look(complete func(*pb.LookRequest)) Op {
	return Op{key: c.key, isRead: true, encode: func(keyspace string) *pb.BatchOperation {
		request := &pb.LookRequest{Keyspace: keyspace, Key: []byte(c.key), Type: c.kind}
		complete(request)
		return &pb.BatchOperation{Operation: &pb.BatchOperation_Look{Look: request}}
	}}
}

func (c collection) read(part *pb.Part, options RangeOptions) Op {
	return c.look(func(request *pb.LookRequest) {
		request.Look = &pb.LookRequest_Part{Part: part}
		request.Reverse, request.Limit = options.Reverse, options.Limit
	})
}

func (c collection) count(part *pb.Part) Op {
	return c.look(func(request *pb.LookRequest) {
		request.Look, request.CountOnly = &pb.LookRequest_Part{Part: part}, true
	})
}

func (c collection) find(members [][]byte) Op {
	look := &pb.LookRequest_Members{Members: &pb.ElementList{Elements: ofValues(members)}}
	op := c.look(func(request *pb.LookRequest) { request.Look = look })
	op.elements = len(members)
	return op
}

func (c collection) rank(member []byte, reverse bool) Op {
	op := c.look(func(request *pb.LookRequest) {
		request.Look, request.Reverse = &pb.LookRequest_Rank{Rank: member}, reverse
	})
	op.isRank = true
	return op
}
