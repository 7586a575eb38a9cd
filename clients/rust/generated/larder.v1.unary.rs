impl crate::proto::Unary for GetRequest {
    type Answer = GetResponse;
    const PATH: &'static str = "/larder.v1.Cache/Get";
}
impl crate::proto::Unary for SetRequest {
    type Answer = SetResponse;
    const PATH: &'static str = "/larder.v1.Cache/Set";
}
impl crate::proto::Unary for DeleteRequest {
    type Answer = DeleteResponse;
    const PATH: &'static str = "/larder.v1.Cache/Delete";
}
impl crate::proto::Unary for IncrementRequest {
    type Answer = IncrementResponse;
    const PATH: &'static str = "/larder.v1.Cache/Increment";
}
impl crate::proto::Unary for TouchRequest {
    type Answer = TouchResponse;
    const PATH: &'static str = "/larder.v1.Cache/Touch";
}
impl crate::proto::Unary for EditRequest {
    type Answer = ElementsResponse;
    const PATH: &'static str = "/larder.v1.Cache/Edit";
}
impl crate::proto::Unary for TakeRequest {
    type Answer = ElementsResponse;
    const PATH: &'static str = "/larder.v1.Cache/Take";
}
impl crate::proto::Unary for LookRequest {
    type Answer = ElementsResponse;
    const PATH: &'static str = "/larder.v1.Cache/Look";
}
impl crate::proto::Unary for MoveRequest {
    type Answer = ElementsResponse;
    const PATH: &'static str = "/larder.v1.Cache/Move";
}
impl crate::proto::Unary for KeepFillRequest {
    type Answer = KeepFillResponse;
    const PATH: &'static str = "/larder.v1.Cache/KeepFill";
}
impl crate::proto::Unary for BatchRequest {
    type Answer = BatchResponse;
    const PATH: &'static str = "/larder.v1.Cache/Batch";
}
impl crate::proto::Unary for TxnRequest {
    type Answer = TxnResponse;
    const PATH: &'static str = "/larder.v1.Cache/Txn";
}
impl crate::proto::Unary for DeletePrefixRequest {
    type Answer = DeletePrefixResponse;
    const PATH: &'static str = "/larder.v1.Cache/DeletePrefix";
}
impl crate::proto::Unary for OpenSessionRequest {
    type Answer = OpenSessionResponse;
    const PATH: &'static str = "/larder.v1.Cache/OpenSession";
}
impl crate::proto::Unary for CloseSessionRequest {
    type Answer = CloseSessionResponse;
    const PATH: &'static str = "/larder.v1.Cache/CloseSession";
}
impl crate::proto::Unary for StatusRequest {
    type Answer = StatusResponse;
    const PATH: &'static str = "/larder.v1.Cluster/Status";
}
impl crate::proto::Unary for MembersRequest {
    type Answer = MembersResponse;
    const PATH: &'static str = "/larder.v1.Cluster/Members";
}
impl crate::proto::Unary for TransferLeaderRequest {
    type Answer = TransferLeaderResponse;
    const PATH: &'static str = "/larder.v1.Cluster/TransferLeader";
}
impl crate::proto::Unary for RetireMemberRequest {
    type Answer = RetireMemberResponse;
    const PATH: &'static str = "/larder.v1.Cluster/RetireMember";
}
impl crate::proto::Unary for PromoteMemberRequest {
    type Answer = PromoteMemberResponse;
    const PATH: &'static str = "/larder.v1.Cluster/PromoteMember";
}
impl crate::proto::Unary for LeaveRequest {
    type Answer = LeaveResponse;
    const PATH: &'static str = "/larder.v1.Cluster/Leave";
}
impl crate::proto::Unary for RecoverRequest {
    type Answer = RecoverResponse;
    const PATH: &'static str = "/larder.v1.Cluster/Recover";
}
impl crate::proto::Unary for PlanRecoveryRequest {
    type Answer = PlanRecoveryResponse;
    const PATH: &'static str = "/larder.v1.Cluster/PlanRecovery";
}
impl crate::proto::Unary for FinishUpgradeRequest {
    type Answer = FinishUpgradeResponse;
    const PATH: &'static str = "/larder.v1.Cluster/FinishUpgrade";
}
impl crate::proto::Unary for RaiseRevisionRequest {
    type Answer = RaiseRevisionResponse;
    const PATH: &'static str = "/larder.v1.Cluster/RaiseRevision";
}
impl crate::proto::Unary for DigestRequest {
    type Answer = DigestResponse;
    const PATH: &'static str = "/larder.v1.Cluster/Digest";
}
impl crate::proto::Unary for ListSessionsRequest {
    type Answer = ListSessionsResponse;
    const PATH: &'static str = "/larder.v1.Sessions/ListSessions";
}
impl crate::proto::Unary for CloseSessionsRequest {
    type Answer = CloseSessionsResponse;
    const PATH: &'static str = "/larder.v1.Sessions/CloseSessions";
}
impl crate::proto::Unary for CreateKeyspaceRequest {
    type Answer = CreateKeyspaceResponse;
    const PATH: &'static str = "/larder.v1.Keyspaces/CreateKeyspace";
}
impl crate::proto::Unary for ListKeyspacesRequest {
    type Answer = ListKeyspacesResponse;
    const PATH: &'static str = "/larder.v1.Keyspaces/ListKeyspaces";
}
impl crate::proto::Unary for SetKeyspaceRequest {
    type Answer = SetKeyspaceResponse;
    const PATH: &'static str = "/larder.v1.Keyspaces/SetKeyspace";
}
impl crate::proto::Unary for DropKeyspaceRequest {
    type Answer = DropKeyspaceResponse;
    const PATH: &'static str = "/larder.v1.Keyspaces/DropKeyspace";
}
impl crate::proto::Unary for FlushKeyspaceRequest {
    type Answer = FlushKeyspaceResponse;
    const PATH: &'static str = "/larder.v1.Keyspaces/FlushKeyspace";
}
impl crate::proto::Unary for SampleKeysRequest {
    type Answer = SampleKeysResponse;
    const PATH: &'static str = "/larder.v1.Keyspaces/SampleKeys";
}
impl crate::proto::Unary for GetLimitsRequest {
    type Answer = GetLimitsResponse;
    const PATH: &'static str = "/larder.v1.Keyspaces/GetLimits";
}
impl crate::proto::Unary for SetLimitsRequest {
    type Answer = SetLimitsResponse;
    const PATH: &'static str = "/larder.v1.Keyspaces/SetLimits";
}
impl crate::proto::Unary for LockRequest {
    type Answer = LockResponse;
    const PATH: &'static str = "/larder.v1.Locks/Lock";
}
impl crate::proto::Unary for KeepAliveRequest {
    type Answer = KeepAliveResponse;
    const PATH: &'static str = "/larder.v1.Locks/KeepAlive";
}
impl crate::proto::Unary for UnlockRequest {
    type Answer = UnlockResponse;
    const PATH: &'static str = "/larder.v1.Locks/Unlock";
}
impl crate::proto::Unary for GetHolderRequest {
    type Answer = GetHolderResponse;
    const PATH: &'static str = "/larder.v1.Locks/GetHolder";
}
impl crate::proto::Unary for ListShardsRequest {
    type Answer = ListShardsResponse;
    const PATH: &'static str = "/larder.v1.Shards/ListShards";
}
impl crate::proto::Unary for MoveKeyspaceRequest {
    type Answer = MoveKeyspaceResponse;
    const PATH: &'static str = "/larder.v1.Shards/MoveKeyspace";
}
impl crate::proto::Unary for SpreadKeyspaceRequest {
    type Answer = SpreadKeyspaceResponse;
    const PATH: &'static str = "/larder.v1.Shards/SpreadKeyspace";
}
