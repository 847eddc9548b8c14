package tepui.client;

import java.time.Instant;
import java.util.Optional;

/** A request to vacate an agent before its maintenance. */
public final class InverseOffer {
    private final Json json;

    public InverseOffer(Json json) {
        this.json = json;
    }

    public String id() {
        return json.get("id", "value").string();
    }

    public String agentId() {
        return json.get("agent_id", "value").string("");
    }

    public Optional<Instant> unavailableFrom() {
        return Offer.unavailableFrom(json);
    }

    public Json json() {
        return json;
    }
}
