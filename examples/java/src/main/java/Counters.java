import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.rpc.ErrorInfo;
import io.grpc.ManagedChannel;
import io.grpc.Status;
import io.grpc.StatusException;
import io.grpc.protobuf.StatusProto;
import java.time.Duration;
import java.util.Scanner;
import java.util.Set;
import larder.v1.*;

/** Increments counters, and never twice, also while nodes fail. README.md lists the commands. */
public class Counters {
    static final int MAX_CALLS = 3;
    // A deadline covers all attempts that gRPC makes for one call.
    static final Duration ONE_ATTEMPT = Duration.ofSeconds(1);
    static final Duration ALL_ATTEMPTS = Duration.ofSeconds(10);
    static final Set<Status.Code> TRANSIENT =
            Set.of(Status.Code.UNAVAILABLE, Status.Code.UNKNOWN, Status.Code.DEADLINE_EXCEEDED);
    // The cluster forgets a session after 10 idle minutes. This program leaves it a minute earlier.
    static final Duration SESSION_IDLE = Duration.ofMinutes(9);

    static Session.Builder session;
    static long sessionUsedAt;

    static CacheGrpc.CacheBlockingV2Stub cache(ManagedChannel channel, Duration deadline) {
        // In an outage, the pause between two attempts to connect grows to two minutes.
        channel.resetConnectBackoff();
        return CacheGrpc.newBlockingV2Stub(channel).withDeadlineAfter(deadline);
    }

    static boolean notApplied(StatusException error) throws InvalidProtocolBufferException {
        var status = StatusProto.fromStatusAndTrailers(error.getStatus(), error.getTrailers());
        for (var detail : status.getDetailsList()) {
            if (detail.is(ErrorInfo.class)) {
                var info = detail.unpack(ErrorInfo.class);
                return info.getDomain().equals("larder")
                        && info.getMetadataOrDefault("applied", "").equals("NO");
            }
        }
        return false;
    }

    /** Without a session, a write is repeated only if Larder says that it was not applied. */
    static String increment(ManagedChannel channel, ByteString key)
            throws InvalidProtocolBufferException {
        var request = IncrementRequest.newBuilder().setKey(key).setDelta(1).build();
        for (int calls = 1; ; calls++) {
            try {
                cache(channel, ONE_ATTEMPT).increment(request);
                return "applied " + calls;
            } catch (StatusException error) {
                if (!notApplied(error)) {
                    return "unknown " + calls;
                }
                if (calls == MAX_CALLS || !TRANSIENT.contains(error.getStatus().getCode())) {
                    return "not-applied " + calls;
                }
            }
        }
    }

    /** Returns the next number in the session. Opens one if there is none. */
    static Session nextNumber(ManagedChannel channel) throws StatusException {
        if (session == null || System.nanoTime() - sessionUsedAt > SESSION_IDLE.toNanos()) {
            var open = OpenSessionRequest.getDefaultInstance();
            var opened = cache(channel, ALL_ATTEMPTS).openSession(open);
            session = Session.newBuilder().setSession(opened.getSession());
        }
        sessionUsedAt = System.nanoTime();
        var next = session.getSequence() + 1;
        return session.setSequence(next).setFirstUnacknowledged(next).build();
    }

    /** In a session, gRPC repeats a write. If gRPC gives up, the same request can be sent again. */
    static String incrementOnce(ManagedChannel channel, ByteString key) throws StatusException {
        var request = IncrementRequest.newBuilder()
                .setKey(key).setDelta(1).setSession(nextNumber(channel)).build();
        for (int calls = 1; ; calls++) {
            try {
                cache(channel, ALL_ATTEMPTS).increment(request);
                return "applied " + calls;
            } catch (StatusException error) {
                // The session has expired. Only later writes may use a new one.
                if (error.getStatus().getCode() == Status.Code.ABORTED) {
                    session = null;
                }
                // The error describes only the last attempt. An earlier one may have been applied.
                if (calls == MAX_CALLS || !TRANSIENT.contains(error.getStatus().getCode())) {
                    return "unknown " + calls;
                }
            }
        }
    }

    static void run(ManagedChannel channel, ManagedChannel retrying) throws Exception {
        var input = new Scanner(System.in);
        while (input.hasNext()) {
            var command = input.next();
            var key = ByteString.copyFromUtf8(input.next());
            var result = switch (command) {
                case "get" -> {
                    var request = GetRequest.newBuilder().setKey(key).build();
                    var reply = cache(channel, ALL_ATTEMPTS).get(request);
                    yield reply.getFound() ? reply.getValue().toStringUtf8() : "0";
                }
                case "incr" -> increment(channel, key);
                case "incr-once" -> incrementOnce(retrying, key);
                default -> throw new IllegalArgumentException("cannot read \"" + command
                        + "\"; use `get KEY`, `incr KEY` or `incr-once KEY`");
            };
            System.out.println(key.toStringUtf8() + " " + result);
        }
    }

    public static void main(String[] arguments) throws Exception {
        var channel = Nodes.connect("../retry-reads.json");
        var retrying = Nodes.connect("../retry-all.json");
        try {
            run(channel, retrying);
        } finally {
            channel.shutdownNow();
            retrying.shutdownNow();
        }
    }
}
