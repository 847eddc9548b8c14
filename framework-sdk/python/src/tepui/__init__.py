"""Client, scheduler API and stream sender for Tepui clusters."""
