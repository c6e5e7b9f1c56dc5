fn answer_pings(driver: &mut Driver) -> serfling::Result<()> {
    let mut owed_count = 0;
    while !driver.is_stopped() {
        while owed_count > 0 {
            match driver.try_broadcast("pong", "") {
                Ok(()) => owed_count -= 1,
                // The node is joining or at its rate limit. Try again after the next turn.
                Err(Error::Busy) => break,
                // The node is leaving, and needs further turns for that.
                Err(Error::ShuttingDown) => owed_count = 0,
                Err(error) => return Err(error),
            }
        }
        driver.turn(None)?;
        while let Some(event) = driver.poll_event() {
            if matches!(event, Event::User(event) if event.name() == "ping") {
                owed_count += 1;
            }
        }
    }
    Ok(())
}
