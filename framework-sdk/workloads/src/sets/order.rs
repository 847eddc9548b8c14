//! The topological order of a set's members.

/// Returns the indexes below `count`, each after those that it depends on and otherwise ascending.
///
/// # Errors
/// The members of a cycle. Each depends on the next, and the last on the first.
pub(super) fn sort(
    count: usize,
    depends_on: impl Fn(usize, usize) -> bool,
) -> Result<Vec<usize>, Vec<usize>> {
    let mut order = Vec::new();
    let mut remaining = Vec::from_iter(0..count);
    let mut chain = Vec::new();
    while let Some(current) = chain.pop().or(remaining.first().copied()) {
        let Some(&dependency) = remaining.iter().find(|&&other| depends_on(current, other)) else {
            remaining.retain(|&other| other != current);
            order.push(current);
            continue;
        };

        chain.push(current);
        if let Some(start) = chain.iter().position(|&member| member == dependency) {
            return Err(chain.split_off(start));
        }
        chain.push(dependency);
    }
    Ok(order)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_graph_of_four_members_gets_an_order_or_a_cycle() {
        for edges in 0..=u16::MAX {
            let depends_on = |member: usize, other: usize| edges & (1 << (4 * member + other)) != 0;
            match sort(4, depends_on) {
                Ok(mut order) => {
                    for (position, &member) in order.iter().enumerate() {
                        assert!(!order[position..].iter().any(|&later| depends_on(member, later)), "{edges}");
                    }
                    order.sort_unstable();
                    assert_eq!(order, [0, 1, 2, 3]);
                }
                Err(mut cycle) => {
                    cycle.push(cycle[0]);
                    assert!(cycle.windows(2).all(|pair| depends_on(pair[0], pair[1])), "{edges}");
                }
            }
        }
    }
}
