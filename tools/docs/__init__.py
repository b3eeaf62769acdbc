"""The scripts that check the documentation, and write its tables and images."""
