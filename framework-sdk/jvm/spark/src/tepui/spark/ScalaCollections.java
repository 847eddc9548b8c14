package tepui.spark;

import java.util.ArrayList;
import java.util.List;

/** Conversion of Scala collections. Scala 2.12 and 2.13 share no converter that is not deprecated. */
final class ScalaCollections {
    private ScalaCollections() {}

    static <T> List<T> toList(scala.collection.Iterable<T> items) {
        List<T> list = new ArrayList<>();
        for (scala.collection.Iterator<T> iterator = items.iterator(); iterator.hasNext();) {
            list.add(iterator.next());
        }
        return list;
    }
}
