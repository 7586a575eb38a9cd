import com.google.gson.Gson;
import com.google.gson.reflect.TypeToken;
import io.grpc.EquivalentAddressGroup;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import io.grpc.NameResolverRegistry;
import io.grpc.StatusOr;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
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
        return Grpc.newChannelBuilder("nodes:///" + endpoints, InsecureChannelCredentials.create())
                .defaultServiceConfig(config)
                // A paused or unreachable node does not close its connections. Only pings detect
                // it, and grpc-java sends at most one in 10 s.
                .keepAliveTime(10, TimeUnit.SECONDS)
                .keepAliveTimeout(2, TimeUnit.SECONDS)
                .keepAliveWithoutCalls(true)
                .build();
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
                return "larder";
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
