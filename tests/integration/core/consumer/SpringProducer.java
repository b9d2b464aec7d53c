import java.util.Map;
import org.springframework.amqp.core.MessagePostProcessor;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.amqp.support.converter.Jackson2JsonMessageConverter;

/** Sends messages in the usual ways of Spring AMQP. The arguments are the broker's URL and a queue. */
public class SpringProducer {
    public record Thing(int n) {}

    static MessagePostProcessor identify(String id) {
        return message -> {
            message.getMessageProperties().setMessageId(id);
            message.getMessageProperties().setType("thing.happened");
            return message;
        };
    }

    public static void main(String[] arguments) {
        var connections = new CachingConnectionFactory(java.net.URI.create(arguments[0]));
        var template = new RabbitTemplate(connections);
        template.setRoutingKey(arguments[1]);
        template.setChannelTransacted(true);

        template.convertAndSend((Object) "{\"n\": 1}", identify("text"));
        template.convertAndSend("{\"n\": 2}".getBytes(), identify("bytes"));

        var converter = new Jackson2JsonMessageConverter();
        template.setMessageConverter(converter);
        template.convertAndSend(new Thing(3), identify("object"));
        template.convertAndSend(new Thing(3), identify("object"));
        template.convertAndSend(Map.of("n", 4, "eventId", "in-body")); // no ID and no type
        converter.setCreateMessageIds(true);
        template.convertAndSend(new Thing(5)); // no type
        connections.destroy();
    }
}
