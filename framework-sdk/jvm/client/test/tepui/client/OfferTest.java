package tepui.client;

import java.util.List;
import java.util.Map;
import java.util.Optional;

/** Resource arithmetic. */
public final class OfferTest {
    private OfferTest() {}

    public static void main(String[] args) {
        Check.runAll(OfferTest.class);
    }

    static void reservedResourcesAreTakenFirstAndKeepTheirReservation() {
        Allocation taken = new Offer(Fixtures.OFFER).take(Map.of("cpus", 0.3, "gpus", 0.0), 1).orElseThrow();
        Check.equal(Fixtures.json("[{'name': 'cpus', 'scalar': {'value': 0.2}, 'reservations': [{'role': 'etl'}]},"
                + "{'name': 'cpus', 'scalar': {'value': 0.1}}, {'name': 'ports', "
                + "'ranges': {'range': [{'begin': 30, 'end': 30}]}, 'reservations': [{'role': 'etl'}]}]").list(),
                taken.resources);
    }

    static void fractionsAddUpExactlyAndSpecialResourcesAreNotUsed() {
        Offer offer = new Offer(Fixtures.OFFER);
        int count = 0;
        while (offer.take(Map.of("cpus", 0.1), 0).isPresent()) {
            count++;
        }
        Check.equal(5, count);
        Check.equal(0.0, offer.available("disk"));
    }

    static void aRequestThatDoesNotFitTakesNothing() {
        Offer offer = new Offer(Fixtures.OFFER);
        Check.equal(Optional.empty(), offer.take(Map.of("cpus", 0.1, "mem", 1.0), 0));
        Check.equal(Optional.empty(), offer.take(Map.of("cpus", 0.1), 5));
        Check.equal(Optional.empty(), offer.take(Map.of("cpus", 0.1), 1, List.of(12)));
        Check.fails("invalid amount", () -> offer.take(Map.of("cpus", -1.0), 0));
        Check.equal(List.of(30, 10, 11, 20), offer.take(Map.of("cpus", 0.5), 4).orElseThrow().ports());
    }

    static void aPortIsTakenOnce() {
        Offer offer = new Offer(Fixtures.OFFER);
        Check.equal(List.of(20, 30, 10), offer.take(Map.of(), 1, List.of(20, 30)).orElseThrow().ports());
        Check.equal(Optional.empty(), offer.take(Map.of(), 0, List.of(10)));
        Check.equal(List.of(11), offer.take(Map.of(), 1).orElseThrow().ports());
    }
}
