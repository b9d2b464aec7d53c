package pillarbox;

import com.fasterxml.jackson.core.JsonFactory;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import java.io.IOException;
import java.time.OffsetDateTime;
import java.time.ZoneOffset;
import java.time.format.DateTimeFormatter;
import java.util.Map;
import org.apache.kafka.common.config.ConfigDef;
import org.apache.kafka.connect.connector.ConnectRecord;
import org.apache.kafka.connect.errors.DataException;
import org.apache.kafka.connect.header.ConnectHeaders;
import org.apache.kafka.connect.header.Header;
import org.apache.kafka.connect.header.Headers;
import org.apache.kafka.connect.transforms.Transformation;

/**
 * Runs after Debezium's Outbox Event Router and rewrites a record's headers to match those of a Pillarbox relay.
 *
 * The built-in transforms cannot do this. A NULL column must produce no header, the timestamp must have six decimals,
 * and the application's own headers, which are stored as one JSON object, must become separate headers.
 */
public final class RelayHeaders<R extends ConnectRecord<R>> implements Transformation<R> {
    private static final String PACKED = "packedHeaders";
    private static final JsonFactory JSON = new JsonFactory();
    private static final DateTimeFormatter TIME =
            DateTimeFormatter.ofPattern("uuuu-MM-dd'T'HH:mm:ss.SSSSSS'Z'").withZone(ZoneOffset.UTC);
    private static final int TIME_LENGTH = "2026-01-31T12:00:00.000001Z".length();

    @Override
    public R apply(R record) {
        if (record.headers().lastWithName(PACKED) == null) {
            return record; // This is a heartbeat.
        }
        Headers headers = new ConnectHeaders();
        for (Header header : record.headers()) {
            if (header.value() == null) {
                continue;
            }
            switch (header.key()) {
                case PACKED -> unpack(header.value().toString(), headers);
                case "occurredAt" -> headers.addString(header.key(), withMicroseconds(header.value().toString()));
                default -> headers.add(header);
            }
        }
        // Let the producer set the timestamp. Kafka's retention uses it, and an old event must not expire on arrival.
        return record.newRecord(record.topic(), record.kafkaPartition(), record.keySchema(), record.key(),
                record.valueSchema(), record.value(), null, headers);
    }

    private static String withMicroseconds(String time) {
        return time.length() == TIME_LENGTH && time.endsWith("Z") ? time : TIME.format(OffsetDateTime.parse(time));
    }

    private static void unpack(String object, Headers into) {
        try (JsonParser parser = JSON.createParser(object)) {
            expect(parser, JsonToken.START_OBJECT);
            while (parser.nextToken() == JsonToken.FIELD_NAME) {
                expect(parser, JsonToken.VALUE_STRING);
                into.addString(parser.currentName(), parser.getText());
            }
        } catch (IOException error) {
            Object id = into.lastWithName("id").value();
            throw new DataException("The headers of event " + id + " are not a JSON object of strings", error);
        }
    }

    private static void expect(JsonParser parser, JsonToken token) throws IOException {
        if (parser.nextToken() != token) {
            throw new IOException("expected " + token + ", found " + parser.currentToken());
        }
    }

    @Override
    public ConfigDef config() {
        return new ConfigDef();
    }

    @Override
    public void configure(Map<String, ?> settings) {}

    @Override
    public void close() {}
}
