package tepui.client;

import java.nio.charset.StandardCharsets;

/** The result of reading a register. */
public final class Register {
    private final Json json;

    Register(Json json) {
        this.json = json;
    }

    public boolean exists() {
        return json.get("value").exists();
    }

    /** Returns the version that the next write must expect. It can be above 0 for a register that does not exist. */
    public long version() {
        return json.get("version").integer();
    }

    /** Returns the generation of the driver that wrote the value. */
    public long generation() {
        return json.get("generation").integer(0);
    }

    /** Returns the value, which is empty if the register does not exist. */
    public byte[] value() {
        return json.get("value").base64();
    }

    public String text() {
        return new String(value(), StandardCharsets.UTF_8);
    }
}
