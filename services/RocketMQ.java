import io.grpc.BindableService;
import java.lang.reflect.AccessibleObject;
import java.net.InetAddress;
import org.apache.rocketmq.broker.BrokerController;
import org.apache.rocketmq.broker.BrokerStartup;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.utils.StartAndShutdown;
import org.apache.rocketmq.namesrv.NamesrvController;
import org.apache.rocketmq.namesrv.NamesrvStartup;
import org.apache.rocketmq.proxy.ProxyStartup;
import org.apache.rocketmq.proxy.config.ConfigurationManager;
import org.apache.rocketmq.proxy.grpc.GrpcServerBuilder;
import org.apache.rocketmq.proxy.processor.MessagingProcessor;
import org.apache.rocketmq.proxy.service.cert.TlsCertificateManager;

/**
 * Runs the name server, the broker and the proxy in one JVM, on 127.0.0.1 only. The argument is their settings folder.
 *
 * ProxyStartup.main is not used, because it would also listen for 4.x clients on all interfaces.
 */
class RocketMQ extends ProxyStartup {
    public static void main(String[] arguments) {
        try {
            listenOnLoopbackOnly();
            var nameServer = NamesrvStartup.main0(new String[] {"-c", arguments[0] + "/namesrv.conf"});
            var broker = BrokerStartup.createBrokerController(new String[] {"-c", arguments[0] + "/broker.conf"});
            BrokerStartup.start(broker);

            initConfiguration(parseCommandLineArgument(new String[] {"-pc", arguments[0] + "/proxy.json"}));
            createHeartbeatTopic(nameServer, broker);
            startProxy();
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    /** gRPC and replication always bind to the JVM's wildcard address, so replace that with the loopback address. */
    private static void listenOnLoopbackOnly() throws Exception {
        Object addresses = open(InetAddress.class.getDeclaredField("impl")).get(null);
        open(addresses.getClass().getDeclaredField("anyLocalAddress")).set(addresses, InetAddress.getLoopbackAddress());
    }

    /**
     * The proxy would create this topic itself, but it does not wait until the name server knows the topic. On a busy
     * machine, it then fails to start. The process that starts this JVM limits the wait.
     */
    private static void createHeartbeatTopic(NamesrvController nameServer, BrokerController broker) throws Exception {
        String topic = ConfigurationManager.getProxyConfig().getHeartbeatSyncerTopicName();
        broker.getTopicConfigManager().updateTopicConfig(new TopicConfig(topic, 1, 1));

        while (nameServer.getRouteInfoManager().pickupTopicRouteData(topic) == null) {
            broker.registerBrokerAll(/* checkOrderConfig */ true, /* oneway */ false, /* forceRegister */ true);
            Thread.sleep(100);
        }
    }

    private static void startProxy() throws Exception {
        var createService = ProxyStartup.class.getDeclaredMethod("createServiceProcessor", MessagingProcessor.class);
        var service = (BindableService) open(createService).invoke(null, createMessagingProcessor());
        ((StartAndShutdown) open(ProxyStartup.class.getDeclaredField("PROXY_START_AND_SHUTDOWN")).get(null)).start();
        int port = ConfigurationManager.getProxyConfig().getGrpcServerPort();
        GrpcServerBuilder.newBuilder(createServerExecutor(), port, new TlsCertificateManager())
            .addService(service).configInterceptor().build().start();
    }

    private static <T extends AccessibleObject> T open(T member) {
        member.setAccessible(true);
        return member;
    }
}
