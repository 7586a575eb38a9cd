import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import io.grpc.CallCredentials;
import io.grpc.ChannelCredentials;
import io.grpc.CompositeChannelCredentials;
import io.grpc.EquivalentAddressGroup;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import io.grpc.NameResolverRegistry;
import io.grpc.Status;
import io.grpc.StatusOr;
import io.grpc.TlsChannelCredentials;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;

/** Resolves the target {@code nodes:///address:port,address:port} for gRPC. */
class Nodes extends NameResolverProvider {
    static {
        NameResolverRegistry.getDefaultRegistry().register(new Nodes());
    }

    /** Returns a channel to the nodes, with the service config in the file. */
    static ManagedChannel connect(String configFile) throws IOException {
        var endpoints = System.getenv().getOrDefault(
                "LARDER_ENDPOINTS", "127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420");
        var config = new Gson().fromJson(
                Files.readString(Path.of(configFile)), new TypeToken<Map<String, Object>>() {});
        return Grpc.newChannelBuilder("nodes:///" + endpoints, credentials())
                .defaultServiceConfig(config)
                // A paused or unreachable node does not close its connections. Only pings detect
                // it, and grpc-java sends at most one in 10 s.
                .keepAliveTime(10, TimeUnit.SECONDS)
                .keepAliveTimeout(2, TimeUnit.SECONDS)
                .keepAliveWithoutCalls(true)
                .build();
    }

    /** TLS and a token if LARDER_KEYS_DIR is set, as the chart requires. */
    private static ChannelCredentials credentials() throws IOException {
        var keys = System.getenv("LARDER_KEYS_DIR");
        if (keys == null) {
            return InsecureChannelCredentials.create();
        }
        var tls = TlsChannelCredentials.newBuilder().trustManager(Path.of(keys, "ca.crt").toFile());
        return CompositeChannelCredentials.create(tls.build(), new CallCredentials() {
            /** Each call reads the token, because tokens rotate. */
            @Override
            public void applyRequestMetadata(RequestInfo call, Executor tasks, MetadataApplier to) {
                try {
                    var headers = new Metadata();
                    headers.put(Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER),
                            "Bearer " + Files.readString(Path.of(keys, "token")).strip());
                    to.apply(headers);
                } catch (IOException error) {
                    to.fail(Status.UNAUTHENTICATED.withCause(error));
                }
            }
        });
    }

    @Override
    public NameResolver newNameResolver(URI target, NameResolver.Args arguments) {
        List<EquivalentAddressGroup> nodes =
                Stream.of(target.getPath().substring(1).split(",")).map(Nodes::address).toList();
        return new NameResolver() {
            @Override
            public void start(Listener2 listener) {
                var found = ResolutionResult.newBuilder();
                listener.onResult(found.setAddressesOrError(StatusOr.fromValue(nodes)).build());
            }

            @Override
            public String getServiceAuthority() {
                // The name in the nodes' certificate.
                return System.getenv().getOrDefault("LARDER_TLS_NAME", "larder");
            }

            @Override
            public void shutdown() {}
        };
    }

    private static EquivalentAddressGroup address(String node) {
        var uri = URI.create("//" + node);
        return new EquivalentAddressGroup(new InetSocketAddress(uri.getHost(), uri.getPort()));
    }

    @Override
    public String getDefaultScheme() {
        return "nodes";
    }

    @Override
    protected boolean isAvailable() {
        return true;
    }

    @Override
    protected int priority() {
        return 5;
    }
}
