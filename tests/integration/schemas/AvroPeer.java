import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.*;
import java.math.BigDecimal;
import java.nio.ByteBuffer;
import java.time.*;
import java.time.format.DateTimeFormatter;
import java.util.*;
import org.apache.avro.*;
import org.apache.avro.data.TimeConversions;
import org.apache.avro.generic.*;
import org.apache.avro.io.*;
import org.apache.avro.message.*;

/** Reads and writes the cases of test_avro_java.py with Apache Avro. Input and output are JSON arrays. */
public class AvroPeer {
    static final HexFormat HEX = HexFormat.of();
    static final DateTimeFormatter TIME = DateTimeFormatter.ofPattern("HH:mm:ss.SSSSSS");
    static final GenericData DATA = new GenericData();

    public static void main(String[] arguments) throws IOException {
        DATA.setFastReaderEnabled(false);
        List.of(
            new Conversions.DecimalConversion(), new Conversions.UUIDConversion(), new TimeConversions.DateConversion(),
            new TimeConversions.TimeMillisConversion(), new TimeConversions.TimeMicrosConversion(),
            new TimeConversions.TimestampMillisConversion(), new TimeConversions.TimestampMicrosConversion(),
            new TimeConversions.LocalTimestampMillisConversion(), new TimeConversions.LocalTimestampMicrosConversion()
        ).forEach(DATA::addLogicalTypeConversion);
        ObjectMapper json = new ObjectMapper();
        List<Object> results = new ArrayList<>();
        for (JsonNode request : json.readTree(System.in)) {
            try {
                results.add(answer(request));
            } catch (IOException | RuntimeException error) {
                results.add(Map.of("error", error.toString()));
            }
        }
        json.writeValue(System.out, results);
    }

    static Object answer(JsonNode request) throws IOException {
        Schema old = parse(request.get("old")), next = parse(request.get("new")), union = parse(request.get("union"));
        byte[] body = HEX.parseHex(request.get("body").asText());
        Object value = new BinaryMessageDecoder<>(DATA, old).decode(body);
        BinaryMessageDecoder<Object> resolver = new BinaryMessageDecoder<>(DATA, next);
        resolver.addSchema(old);
        ByteArrayOutputStream blocks = new ByteArrayOutputStream();
        blocks.write(body, 0, 10);
        Encoder encoder = new EncoderFactory().configureBlockSize(64).blockingBinaryEncoder(blocks, null);
        new GenericDatumWriter<>(old, DATA).write(value, encoder);
        encoder.flush();
        return Map.of(
            "read", describe(value),
            "resolved", describe(resolver.decode(body)),
            "written", List.of(write(old, value), HEX.formatHex(blocks.toByteArray())),
            "in_union", write(union, value));
    }

    static Schema parse(JsonNode schema) {
        return new Schema.Parser().parse(schema.toString());
    }

    static String write(Schema schema, Object value) throws IOException {
        return hex(new BinaryMessageEncoder<>(DATA, schema).encode(value));
    }

    static String hex(ByteBuffer buffer) {
        byte[] bytes = new byte[buffer.remaining()];
        buffer.duplicate().get(bytes);
        return HEX.formatHex(bytes);
    }

    /** The same as `describe` in tests/avro_cases.py. */
    static Object describe(Object value) {
        Map<String, Object> items = new HashMap<>();
        if (value instanceof GenericRecord record) {
            record.getSchema().getFields().forEach(field -> items.put(field.name(), describe(record.get(field.pos()))));
            return Map.of(record.getSchema().getName(), items);
        }
        if (value instanceof Map<?, ?> map) {
            map.forEach((key, item) -> items.put(key.toString(), describe(item)));
            return items;
        }
        if (value instanceof Collection<?> list) return list.stream().map(AvroPeer::describe).toList();
        if (value instanceof GenericEnumSymbol<?> symbol) return symbol.getSchema().getName() + " " + symbol;
        if (value instanceof GenericFixed fixed) return "bytes " + HEX.formatHex(fixed.bytes());
        if (value instanceof ByteBuffer bytes) return "bytes " + hex(bytes);
        if (value instanceof CharSequence) return "str " + value;
        if (value instanceof Integer || value instanceof Long) return "int " + value;
        if (value instanceof Float number) return "float " + HEX.toHexDigits(Float.floatToIntBits(number));
        if (value instanceof Double number) return "float " + HEX.toHexDigits(Double.doubleToLongBits(number));
        if (value instanceof BigDecimal number) return "Decimal " + number.toPlainString();
        if (value instanceof UUID) return "UUID " + value;
        if (value instanceof LocalDate) return "date " + value;
        if (value instanceof LocalTime time) return "time " + TIME.format(time);
        if (value instanceof LocalDateTime time) return "local " + format(time);
        if (value instanceof Instant time) return "instant " + format(LocalDateTime.ofInstant(time, ZoneOffset.UTC));
        return value;
    }

    static String format(LocalDateTime time) {
        return time.toLocalDate() + " " + TIME.format(time);
    }
}
