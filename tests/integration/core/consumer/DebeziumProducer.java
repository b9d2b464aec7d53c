import io.debezium.data.Envelope;
import io.debezium.data.Json;
import io.debezium.transforms.outbox.EventRouter;
import java.time.Instant;
import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.data.SchemaBuilder;
import org.apache.kafka.connect.data.Struct;
import org.apache.kafka.connect.json.JsonConverter;
import org.apache.kafka.connect.source.SourceRecord;
import org.apache.kafka.connect.storage.SimpleHeaderConverter;

/**
 * Sends rows of Debezium's default outbox table through its event router and Kafka Connect's converters. The first row
 * uses their default settings. The arguments are the bootstrap servers and a topic.
 */
public class DebeziumProducer {
    static SourceRecord insertRow(int n) {
        var columns = SchemaBuilder.struct().optional().field("payload", Json.builder().optional().build());
        var values = Map.of("id", "row-" + n, "aggregatetype", "thing", "aggregateid", "7", "type", "Happened");
        values.keySet().forEach(name -> columns.field(name, Schema.STRING_SCHEMA));
        var row = new Struct(columns.build()).put("payload", "{\"n\": " + n + "}");
        values.forEach(row::put);
        var envelope = Envelope.defineSchema().withName("shop.outbox.Envelope").withRecord(row.schema())
            .withSource(SchemaBuilder.struct().build()).build();
        return new SourceRecord(Map.of(), Map.of(), "outbox", envelope.schema(), envelope.create(row, null, Instant.now()));
    }

    public static void main(String[] arguments) throws Exception {
        var topic = arguments[1];
        var bytes = new ByteArraySerializer();
        try (var producer = new KafkaProducer<>(Map.<String, Object>of("bootstrap.servers", arguments[0]), bytes, bytes)) {
            for (int n = 0; n < 4; n++) {
                var router = new EventRouter<SourceRecord>();
                router.configure(n < 2 ? Map.of() : Map.of("table.expand.json.payload", "true"));
                var converter = new JsonConverter();
                converter.configure(n % 2 == 0 ? Map.of() : Map.of("schemas.enable", "false"), false);
                var routed = router.apply(insertRow(n));
                var record = new ProducerRecord<>(topic, 0,
                    converter.fromConnectData(topic, routed.keySchema(), routed.key()),
                    converter.fromConnectData(topic, routed.valueSchema(), routed.value()));
                for (var header : routed.headers()) {
                    record.headers().add(header.key(),
                        new SimpleHeaderConverter().fromConnectHeader(topic, header.key(), header.schema(), header.value()));
                }
                producer.send(record).get();
            }
        }
    }
}
